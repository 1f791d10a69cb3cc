"""Objects that several processes share."""

from __future__ import annotations

import asyncio
import copy
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie._cluster.recipes.followers_sync import Follower
from coterie._cluster.recipes.objects import histories
from coterie.client import Client, reads
from support.programs import read_program, run_python
from support.waiting import eventually, suspend

Connect = Callable[[], Client]


class Bank:
    """Accounts whose sum never changes."""

    def __init__(self) -> None:
        self.accounts = {"ann": 100, "bob": 100, "eve": 100}

    def pay(self, payer: str, payee: str, amount: int) -> int:
        if self.accounts[payer] < amount:
            raise ValueError(f"{payer} has only {self.accounts[payer]}")
        self.accounts[payer] -= amount
        self.accounts[payee] += amount
        return self.accounts[payer]

    def audit(self) -> Bank:
        return self

    def all_accounts(self) -> dict[str, int]:
        return self.accounts

    @reads
    def total(self) -> int:
        return sum(self.accounts.values())

    def lucky(self) -> None:
        self.accounts[random.choice([*self.accounts])] += 1  # what a method must not do


class Walker:
    """Has methods that return the object, an iterator and a coroutine."""

    def __init__(self) -> None:
        self.place = 0

    def forward(self, steps: int) -> Walker:
        self.place += steps
        return self

    def steps(self) -> Iterator[int]:
        for step in (1, 2, 3):
            self.place += 1
            yield step

    async def wait(self) -> None:
        self.place = -1

    def stumble(self, kind: type[BaseException]) -> None:
        self.place += 1
        raise kind


def test_a_shared_dict_is_used_like_a_dict(connect: Connect) -> None:
    prices, others = connect().object("prices", dict), connect().object("prices", dict)
    prices["tea"] = 3
    prices.update(milk=1, cake=[4])
    assert prices.pop("milk") == 1
    eventually(lambda: others == {"tea": 3, "cake": [4]})
    assert "tea" in others
    assert sorted(others) == ["cake", "tea"]
    assert (len(others), others["tea"], others.get("milk", 0)) == (2, 3, 0)
    assert dict(others.items()) == {"tea": 3, "cake": [4]}
    del others["cake"]
    same = others
    others |= {"rum": 9}
    assert others is same, "|= must not replace the shared object by a dict of this process"
    eventually(lambda: prices == {"tea": 3, "rum": 9})
    with pytest.raises(KeyError, match="milk"):
        del prices["milk"]
    with pytest.raises(KeyError, match="milk"):
        prices["milk"]
    assert repr(prices) == "<SharedObject 'prices': {'tea': 3, 'rum': 9}>"


@pytest.mark.parametrize(
    ("factory", "change", "state"),
    [
        (list, lambda shared: shared.append(1), [1]),
        (set, lambda shared: shared.add(1), {1}),
        (Counter, lambda shared: shared.update("aab"), Counter("aab")),
        (lambda: defaultdict(list), lambda shared: shared["a"], {"a": []}),
    ],
)
def test_other_collections_are_shared_too(
    connect: Connect, factory: Callable[[], Any], change: Callable[[Any], object], state: object
) -> None:
    one, other = connect().object("it", factory), connect().object("it", factory)
    change(one)
    eventually(lambda: bool(other == state))
    assert one == state


def test_shared_objects_can_be_compared_and_combined(connect: Connect) -> None:
    one, other = connect().object("one", dict), connect().object("other", dict)
    one["a"], other["b"] = 1, 2
    assert one != other
    assert one | other == {"a": 1, "b": 2}
    one.update(other)
    other |= one
    assert one == other


def test_an_object_has_one_kind_for_all_processes(connect: Connect) -> None:
    names = connect().object("names", set)
    for factory, codec in ((dict, "pickle"), (Bank, "pickle"), (set, "json")):
        with pytest.raises(
            coterie.ConfigError,
            match="'names' is shared as another kind of object: a set with codec='pickle'",
        ):
            connect().object("names", factory, codec=codec)  # type: ignore[arg-type]
    names.add("ann")
    assert names == {"ann"}


def test_a_method_must_not_use_the_cluster(connect: Connect) -> None:
    client = connect()
    log = client.object("log", list)

    class Clerk:
        def write(self, way: str) -> None:
            {
                "object": lambda: log.append(1),
                "keys": lambda: client.kv.put("a", "1"),
                "queue": lambda: client.queue("q").put(""),
            }[way]()

    clerk = client.object("clerk", Clerk)
    for way in ("object", "keys", "queue"):
        with pytest.raises(coterie.RequestError, match=r"'clerk'.write must not use the cluster"):
            clerk.write(way)
    assert (log, client.kv.get("a")) == ([], None)


def test_shared_objects_have_the_documentation_and_views_of_their_class(connect: Connect) -> None:
    client = connect()
    prices, goods = client.object("prices", dict), client.object("goods", list)
    assert prices.update.__doc__ == dict.update.__doc__
    prices.update(tea=3)
    assert prices.keys() & {"tea", "rum"} == {"tea"}
    assert (list(prices.items()), list(prices.values())) == ([("tea", 3)], [3])
    goods.append("tea")
    prices.update(goods=goods)
    assert prices["goods"] == ["tea"]
    hits = client.counter("hits")
    hits.add(41)
    assert repr(hits) == "<SharedObject 'hits': 41>"
    with pytest.raises(coterie.ConfigError, match="linearizable"):
        client.object("prices", dict, linearizable="no")  # type: ignore[arg-type]


def test_an_object_that_is_deleted_stops_everywhere_and_begins_anew(connect: Connect) -> None:
    client = connect()
    hits, other = client.counter("hits"), connect().counter("hits")
    hits.add(5)
    client.kv.delete(prefix="coterie/counter/hits/")
    for counter in (hits, other):
        with pytest.raises(coterie.StoppedError, match="'hits' was deleted; open it again"):
            counter.add(1)
    assert client.counter("hits").value in (0, 1, 2)  # changes that were on their way belong to the new one


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_changes_of_copies_stay_local_and_a_copy_of_a_counter_refuses_them(
    connect: Connect, duplicate: Callable[[Any], Any]
) -> None:
    client = connect()
    hits, prices = client.counter("hits"), client.object("prices", dict)
    hits.add(2)
    before = duplicate(hits)
    with pytest.raises(TypeError, match="copy of a counter"):
        before.add(5)
    assert (hits.add(), before.value, duplicate(before)) == (3, 2, 2)
    with pytest.raises(coterie.ConfigError, match="a counter cannot be stored"):
        prices["hits"] = before
    duplicate(prices)["tea"] = 3
    assert not client.object("prices", dict, linearizable=True)


def test_a_copy_of_a_shared_object_is_a_plain_one(connect: Connect) -> None:
    prices = connect().object("prices", dict)
    prices["cakes"] = ["plum"]
    copies = copy.copy(prices), copy.deepcopy(prices), prices.copy(), dict(prices)
    prices["cakes"] = []
    assert copies == ({"cakes": ["plum"]},) * 4
    with pytest.raises(TypeError, match="cannot be copied or pickled"):
        pickle.dumps(prices)


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, asyncio.CancelledError, GeneratorExit])
def test_an_interrupted_method_changes_nothing(connect: Connect, kind: type[BaseException]) -> None:
    walker, other = connect().object("walker", Walker), connect().object("walker", Walker)
    with pytest.raises(kind):
        walker.stumble(kind)
    assert other.forward(1) is other
    late = connect().object("walker", Walker)
    late.forward(1)
    eventually(lambda: walker.place == other.place == late.place == 2)


@pytest.mark.slow
def test_ctrl_c_does_not_leave_a_change_half_done() -> None:
    program = read_program(__file__, "interrupt_change.py")
    done = run_python("-c", program)
    assert (done.stdout, done.stderr) == ("0 0\n" * 3, "")


def test_a_stored_value_is_a_copy(connect: Connect) -> None:
    cakes = connect().object("cakes", dict)
    mine = ["plum"]
    cakes["best"] = mine
    mine.append("mine")
    assert cakes["best"] == ["plum"]


def test_a_class_of_the_program_is_shared(connect: Connect) -> None:
    bank, other = connect().object("bank", Bank), connect().object("bank", Bank)
    assert bank.pay("ann", "bob", 30) == 70
    eventually(lambda: other.accounts == {"ann": 70, "bob": 130, "eve": 100})
    with pytest.raises(ValueError, match="ann has only 70"):
        other.pay("ann", "eve", 71)
    assert other.audit() is other
    assert other.total() == 300
    with pytest.raises(AttributeError, match="cannot be set: call a method"):
        bank.accounts = {}
    with pytest.raises(AttributeError, match="rob"):
        bank.rob()
    assert "pay" in dir(bank)


def test_only_changes_go_to_the_cluster(connect: Connect) -> None:
    client = connect()
    bank = client.object("bank", Bank)
    before = client.status().revision
    assert (bank.total(), bank.accounts["ann"]) == (300, 100)
    assert client.status().revision == before
    current = client.object("bank", Bank, linearizable=True)
    assert (current.total(), current.accounts["ann"]) == (300, 100)
    with pytest.raises(AttributeError, match="safe"):
        current.safe  # noqa: B018 - it asks the cluster
    assert client.status().revision == before


def test_linearizable_reads_work_in_a_full_store() -> None:
    with coterie.Cluster(1, quota=100_000) as cluster, cluster.connect(timeout=30) as client:
        prices = client.object("prices", dict, linearizable=True)
        prices["tea"] = 3
        with pytest.raises(coterie.QuotaError):
            client.kv["much"] = bytes(100_000)
        assert (prices["tea"], prices.get("milk"), len(prices)) == (3, None, 1)
        client.delete("object", "prices")
        with pytest.raises(coterie.StoppedError, match="was deleted"):
            prices["tea"]


def test_a_linearizable_read_is_awaited_in_an_event_loop() -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:", timeout=30) as client:
            current = await client.object("prices", dict, linearizable=True)
            await (await client.object("prices", dict)).update(tea=3)
            assert await current.get("tea") == 3

    asyncio.run(main())


def test_a_call_is_not_sent_if_its_copy_stops_meanwhile(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = connect().object("names", list)
    names.append("ann")
    monkeypatch.setattr(names._follower, "keep", lambda: names._follower.stop("'names'"))
    with pytest.raises(coterie.StoppedError, match="is closed"):
        names.append("bob")
    assert connect().object("names", list) == ["ann"]


def test_a_counter_is_its_number_in_a_text(connect: Connect) -> None:
    hits = connect().counter("hits")
    hits.add(1234)
    assert (f"{hits}", f"{hits:,}", str(hits)) == ("1234", "1,234", "1234")


@pytest.mark.slow
def test_a_linearizable_read_sees_what_others_have_completed(connect: Connect) -> None:
    prices, current = connect().object("prices", dict), connect().object("prices", dict, linearizable=True)
    for price in range(200):
        prices["tea"] = price
        assert (copy.copy(current) if price % 2 else current)["tea"] == price


def test_an_unshareable_value_is_refused_when_it_is_opened_or_sent(connect: Connect) -> None:
    client = connect()
    with pytest.raises(coterie.ConfigError, match="cannot change"):
        client.object("number", int)
    with pytest.raises(coterie.ConfigError, match="a class, or a function"):
        client.object("prices", {"tea": 3})
    with pytest.raises(coterie.ConfigError, match="cannot be stored"):
        client.object("lock", lambda: {"lock": threading.Lock()})
    names = client.object("names", list)
    with pytest.raises(coterie.ConfigError, match="cannot be sent"):
        names.sort(key=lambda name: name)
    names.append("ann")
    assert names == ["ann"]


def test_objects_with_plain_data_can_be_stored_as_json(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(histories, "COMMANDS_MIN", 4)
    client = connect()
    things, bank = client.object("things", dict, codec="json"), client.object("bank", Bank, codec="json")
    added = {1: (2, {3}), "$set": b"\x00", None: [1.5, True], (4,): {"a": frozenset("b")}}
    for key, value in added.items():
        things[key] = value
    for _ in range(4):
        bank.pay("ann", "bob", 1)
    assert connect().object("things", dict, codec="json") == added
    assert connect().object("bank", Bank, codec="json").accounts == bank.accounts
    stored = [entry.value for entry in client.kv.range("coterie/object/")]
    assert stored
    assert not any(b"\x80" in value for value in stored), "something is pickled"
    with pytest.raises(coterie.ConfigError, match="JSON cannot represent a Bank"):
        things["bank"] = Bank()
    with pytest.raises(coterie.ConfigError, match="does not store all of it"):
        client.object("lists", lambda: defaultdict(list), codec="json")
    with pytest.raises(coterie.ConfigError, match="'pickle' or 'json'"):
        client.object("things", dict, codec="xml")  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_process_that_was_stopped_for_long_catches_up(cluster: coterie.Cluster) -> None:
    program = f"""
import coterie, time
with coterie.connect({cluster.url!r}, secret={cluster.secret!r}, timeout=20) as client:
    numbers = client.object("numbers", list)
    print("ready", flush=True)
    while len(numbers) < 700:
        time.sleep(0.01)
    print(numbers == list(range(700)), flush=True)
    numbers.append("back")
"""
    with cluster.connect(timeout=20) as client:
        numbers = client.object("numbers", list)
        with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            numbers.append(0)
            suspend(process.pid)
            for number in range(1, 700):
                numbers.append(number)
            client.compact(client.status().revision)
            process.send_signal(signal.SIGCONT)
            assert process.stdout.read() == "True\n"
        eventually(lambda: bool(numbers[-1] == "back"))


@pytest.mark.slow
def test_a_copy_whose_history_was_discarded_begins_anew_from_a_snapshot(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(histories, "COMMANDS_MIN", 4)
    again = list[Any]()
    follow_again = Follower.follow_again
    monkeypatch.setattr(Follower, "follow_again", lambda self: (again.append(self), follow_again(self)))
    client = connect()
    files, late = client.object("files", dict), connect().object("files", dict)
    with late._follower.changed:  # its thread waits, while more happens than a watch keeps
        for number in range(50):
            files[number % 4] = bytes([number]) * 100_000
        client.compact(client.status().revision)
    eventually(lambda: bool(late == files))
    assert late._follower in again
    late["late"] = 1
    eventually(lambda: files.get("late") == 1)


def test_methods_return_the_same_as_without_sharing(connect: Connect) -> None:
    one, other = connect().object("walker", Walker), connect().object("walker", Walker)
    assert one.forward(2).forward(3) is one
    assert list(one.steps()) == [1, 2, 3]
    eventually(lambda: other.place == 8)
    assert one.place == 8
    with pytest.raises(coterie.ConfigError, match="coroutine"):
        one.wait()


@pytest.mark.slow
def test_a_snapshot_replaces_the_calls_that_it_contains(connect: Connect) -> None:
    client = connect()
    numbers = client.object("numbers", list)
    for number in range(2 * histories.COMMANDS_MIN + 10):
        numbers.append(number)
        if number == histories.COMMANDS_MIN + 9:  # for the first deletion, the caller waits
            assert client.kv.count("coterie/object/numbers/log/") == 10 + 2, (
                "the snapshot's header and the kind"
            )
    eventually(lambda: client.kv.count("coterie/object/numbers/log/") == 10 + 2)
    eventually(lambda: client.kv.count("coterie/object/numbers/state/") == 1)
    late = connect().object("numbers", list)
    assert late == list(range(2 * histories.COMMANDS_MIN + 10))
    late.append("late")
    eventually(lambda: bool(numbers[-1] == "late"))


def test_a_large_state_is_stored_in_parts(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(histories, "COMMANDS_MIN", 4)
    files = connect().object("files", dict)
    for number in range(4):
        files[number] = bytes([number]) * 900_000
    assert connect().object("files", dict) == {number: bytes([number]) * 900_000 for number in range(4)}


@pytest.mark.slow
def test_many_threads_of_several_clients_change_an_object_at_once(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(histories, "COMMANDS_MIN", 16)  # so that many save a state at the same time
    counts = [connect().object("counts", Counter) for _ in range(3)]

    def count(number: int) -> None:
        for _ in range(50):
            counts[number % 3].update([number])

    threads = [threading.Thread(target=count, args=(number,)) for number in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    expected = Counter(dict.fromkeys(range(12), 50))
    for each in (*counts, connect().object("counts", Counter)):
        eventually(lambda each=each: bool(each == expected))  # type: ignore[misc]


def test_an_object_follows_after_its_history_was_discarded(connect: Connect) -> None:
    client = connect()
    prices = client.object("prices", dict)
    prices["tea"] = 1
    client.compact(client.status().revision)
    assert connect().object("prices", dict) == {"tea": 1}


def test_a_closed_client_does_not_show_an_old_state(connect: Connect) -> None:
    client = connect()
    prices = client.object("prices", dict)
    client.close()

    def is_stopped() -> bool:
        try:
            len(prices)
        except coterie.StoppedError:
            return True
        return False

    eventually(is_stopped)
    with pytest.raises(coterie.StoppedError):
        prices["tea"] = 1


@pytest.mark.slow
def test_event_loops_share_objects_too() -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:") as client:
            prices = await client.object("prices", dict, linearizable=False)
            await asyncio.gather(*(prices.update({number: number}) for number in range(600)))
            assert len(prices) == 600
            assert prices[5] == 5
            with pytest.raises(TypeError, match="await a method"):
                prices["tea"] = 1
            same = prices
            with pytest.raises(TypeError, match="await a method"):
                prices |= {"tea": 1}
            assert prices is same
            assert await prices.pop(5) == 5
            late = await client.object("prices", dict)
            assert len(await late.synced()) == 599

    asyncio.run(main())


PROCESS = """
import sys, time
import coterie
with coterie.connect({url!r}, secret={secret!r}) as client:
    prices = client.object("prices", dict)
    print("ready", flush=True)
    n = 0
    while True:
        n += 1
        prices[{name!r}] = n
        print(n, flush=True)
"""


@pytest.mark.slow
def test_when_one_process_is_killed_another_goes_on_with_the_object(cluster: coterie.Cluster) -> None:
    program = PROCESS.format(url=cluster.url, secret=cluster.secret, name="killed")
    with cluster.connect() as client:
        prices = client.object("prices", dict)
        with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            done = [process.stdout.readline() for _ in range(300)]
            process.kill()
            done += process.stdout.readlines()
        last = int(next(line for line in reversed(done) if line.endswith("\n")))
        eventually(lambda: prices["killed"] >= last)
        prices["alive"] = 1
        assert client.object("prices", dict) == {"killed": prices["killed"], "alive": 1}
        assert prices["killed"] - last in (0, 1), "an acknowledged change was lost"


BANK = read_program(__file__, "pay_forever.py")


@pytest.mark.slow
def test_a_bank_on_three_processes_survives_kills_with_its_sum_intact() -> None:
    with coterie.Cluster(3) as cluster, cluster.connect(timeout=20) as client:
        # The same code everywhere: other code could not go on after the last of these processes is killed.
        text = Path(__file__).read_text(encoding="utf-8")
        source = text[text.index("class Bank:") : text.index("class Walker:")]
        program = f"from __future__ import annotations\nfrom coterie.client import reads\n{source}{BANK}"
        command = [sys.executable, "-c", program, cluster.url, cluster.secret.hex()]

        def start() -> subprocess.Popen[str]:
            process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            return process

        processes = [start() for _ in range(3)]
        bank = client.object("bank", Bank)
        try:
            for number in range(6):
                time.sleep(0.3)
                processes[number % 3].kill()
                processes[number % 3].communicate()
                if number == 3:
                    killed = cluster.leader
                    cluster.kill(killed)
                    cluster.restart(killed)  # type: ignore[arg-type]
                assert bank.total() == 300
                processes[number % 3] = start()
        finally:
            for process in processes:
                process.kill()
                process.communicate()
        bank.pay("ann", "bob", 0)
        accounts = bank.accounts
        assert sum(accounts.values()) == 300
        assert accounts != {"ann": 100, "bob": 100, "eve": 100}
        assert client.object("bank", Bank).accounts == accounts


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_forked_child_does_not_read_a_stale_copy() -> None:
    program = read_program(__file__, "read_in_forked_child.py")
    done = run_python("-Wignore::DeprecationWarning", "-uc", program)
    assert (done.stdout, done.stderr) == ("stopped\nstopped\nstopped\n1\n", "")


class Jobs(set[Any]):
    """A subclass that has the methods of `set`."""


@pytest.mark.slow
@pytest.mark.parametrize("kind", [set, Jobs])
def test_pop_takes_the_same_element_from_each_copy_of_a_set(connect: Connect, kind: type) -> None:
    early = connect().object("jobs", kind)
    early.update(range(0, 4000, 8))
    early.difference_update(range(0, 3900, 8))
    for _ in range(histories.COMMANDS_MIN):  # the stored set has a smaller table, and so another order
        early.discard(5)
    late, items = connect().object("jobs", kind), sorted(early)
    assert [(early, late)[number % 2].pop() for number in range(len(items))] == items
    with pytest.raises(KeyError, match="empty set"):
        late.pop()


IN_ANY_PROCESS = read_program(__file__, "digest_calls_with_sets.py")


@pytest.mark.slow
def test_built_in_methods_do_the_same_whatever_the_hashes_of_a_process() -> None:
    def run(role: str, seed: str, given: bytes = b"") -> bytes:
        command = [sys.executable, "-c", IN_ANY_PROCESS, role]
        return subprocess.check_output(command, input=given, env=os.environ | {"PYTHONHASHSEED": seed})

    batches = run("call", "1")
    assert run("apply", "2", batches) == run("apply", "3", batches)


def test_json_refuses_a_subclass_whose_elements_it_would_lose(connect: Connect) -> None:
    with pytest.raises(coterie.ConfigError, match="JSON cannot represent a Jobs"):
        connect().object("jobs", Jobs, codec="json")


def test_a_counter_compares_like_its_number(connect: Connect) -> None:
    client = connect()
    hits, other = client.counter("hits"), client.counter("other")
    assert (bool(hits), hits == 0, hits != 0, hits == other) == (False, True, False, True)
    hits.add(2)
    revision = client.kv.range("coterie/").revision
    assert (bool(hits), int(hits), hits > other, hits >= 3, hits < 3, hits <= 1) == (
        True,
        2,
        True,
        False,
        True,
        False,
    )
    assert client.kv.range("coterie/").revision == revision, "these only read"
