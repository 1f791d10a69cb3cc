import os

from coterie.balance import (
    Healthy,
    LeastConnections,
    PeakEwma,
    PowerOfTwoChoices,
    Random,
    RoundRobin,
    WeightedRandom,
    WeightedRoundRobin,
)


def leased(balancer):
    with balancer.lease() as backend:
        return backend


def in_child(choose, times=100):
    out, into = os.pipe()
    if not (child := os.fork()):
        os.write(into, "".join(choose() for _ in range(times)).encode())
        os._exit(0)
    os.waitpid(child, 0)
    return os.read(out, 100)


for kind in (Random, WeightedRandom, PowerOfTwoChoices, PeakEwma):
    free, seeded = kind(list("abcd")), kind(list("abcd"), seed=1)
    layer = Healthy(free)
    for choose in (free.pick, layer.pick, lambda: leased(free)):
        assert in_child(choose) != in_child(choose), kind
    assert in_child(seeded.pick) == in_child(seeded.pick), kind

for kind in (RoundRobin, WeightedRoundRobin, LeastConnections):
    turns = kind(["a", "b"])
    assert {in_child(turns.pick, 1) for _ in range(30)} == {b"a", b"b"}, kind
    assert turns.pick() == "a", kind

for kind in (LeastConnections, PowerOfTwoChoices):
    busy = kind(["a", "b"])
    with busy.lease():
        assert in_child(lambda busy=busy: str(busy.stats().in_flight), 1) == b"0", kind
        assert set(in_child(lambda busy=busy: leased(busy))) == set(b"ab"), kind
        assert busy.stats().in_flight == 1, kind
