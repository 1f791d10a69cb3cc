"""A map fails if copies of its function draw the same numbers from a generator in the closure, and only then."""

import functools
import gc
import random
import tempfile

import numpy as np
import pytest

from coterie import Executor, Pool
from coterie.exceptions import ConfigError

GENERATORS = [random.Random, np.random.RandomState, np.random.default_rng]


@pytest.fixture(scope="module")
def pool():
    with Pool(2) as pool:
        yield pool


def repeats():
    return pytest.raises(ConfigError, match="same random numbers")


def draw(rng, _):
    return rng.random()


@pytest.mark.parametrize("make", GENERATORS)
def test_copies_that_draw_fail_the_map(pool, make):
    rng = make(1)
    method = rng.random
    for function in (
        lambda _: rng.random(),
        lambda _, rng=rng: rng.random(),
        lambda _: method(),
        lambda count: [rng.random() for _ in range(1 + 1000 * count)],
        functools.partial(lambda _scale, _: rng.random(), 2),
    ):
        with repeats():
            pool.map(function, range(2))


@pytest.mark.parametrize("options", [{"seed": 1}, {"whole_chunks": True}, {"maxtasksperchild": 1}])
def test_every_kind_of_map_fails(options):
    rng = np.random.default_rng()
    with Pool(1, **options) as pool:
        with repeats():
            list(pool.imap(lambda _: rng.random(), range(4), 2))
        with repeats():
            pool.starmap_async(lambda *_: rng.spawn(1)[0].random(), [(1, 2)] * 8).get()


def test_an_executors_map_fails():
    rng = random.Random()
    with Executor(1) as executor, repeats():
        list(executor.map(lambda _: rng.random(), range(2)))


@pytest.mark.parametrize("make", GENERATORS)
def test_one_copy_may_draw(pool, make):
    rng = make(1)
    twin = make(1)
    expected = [twin.random() for _ in range(4)]
    assert pool.map(lambda _: rng.random(), range(4), chunksize=4) == expected
    assert pool.map(lambda item: item == 2 and rng.random(), range(3)) == [False, False, expected[0]]


@pytest.mark.parametrize("make", [random.Random, np.random.RandomState])
def test_items_may_seed_the_generator(pool, make):
    rng = make(1)

    def sample(seed):
        rng.seed(seed)
        return rng.random()

    assert pool.map(sample, [1, 1, 2, 3]) == [make(seed).random() for seed in (1, 1, 2, 3)]


@pytest.mark.parametrize("bits", [np.random.PCG64, np.random.Philox])
def test_items_may_give_the_generator_another_stream(pool, bits):
    rng = np.random.Generator(bits(0))

    def sample(seed):
        rng.bit_generator.state = bits(seed).state
        return rng.random()

    assert pool.map(sample, [1, 2, 3]) == list(map(sample, [1, 2, 3]))


def test_the_global_generator_is_not_copied():
    sample = np.random.random
    # Without a seed, forked workers would repeat each other if an earlier test has called `np.random.seed`.
    with Pool(2, seed=1) as pool:
        assert len(set(pool.map(lambda _: sample(), range(8)))) == 8


def test_what_multiprocessing_can_send_repeats_as_it_does_there(pool):
    assert pool.map(functools.partial(draw, random.Random(1)), range(2)) == [random.Random(1).random()] * 2


def test_a_map_leaves_no_file(pool, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    rng = random.Random()
    pool.map(lambda _: rng.random(), [0])
    gc.collect()
    assert not list(tmp_path.iterdir())
