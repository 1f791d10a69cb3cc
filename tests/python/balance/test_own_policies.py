"""Subclasses of balancers, their copies, and the check of a policy."""

from __future__ import annotations

import copy
import dataclasses
import functools
import pickle
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coterie
from coterie import balance
from coterie.balance import Balancer, Hashed, Healthy, LeastConnections, RoundRobin, Trusted
from coterie.balance._policies import check_policy, takes_weights
from support.waiting import eventually


class First(Balancer):
    def pick(self, key=None, *, exclude=None):  # noqa: ARG002 - the base class's parameter
        return next(backend for backend in self.backends if backend not in (exclude or ()))


class Counting(LeastConnections):
    def __init__(self, title, servers):
        super().__init__(servers)
        self.title = title
        self.open = Counter()
        self.outcomes = []

    def pick(self, key=None, *, exclude=None):
        backend = super().pick(key, exclude=exclude)
        self.open[backend] += 1
        return backend

    def done(self, backend, latency, ok=True):
        super().done(backend, latency, ok)
        self.open[backend] -= 1
        self.outcomes.append(ok)


def fail(balancer: Any) -> None:
    with pytest.raises(OSError, match="refused"), balancer.lease():
        raise OSError("refused")


def test_a_lease_counts_the_choice_of_a_pick_that_does_not_call_its_base() -> None:
    balancer = First(["a", "b"])
    with balancer.lease() as first, balancer.lease() as second, balancer.lease(exclude=["a"]) as third:
        assert (first, second, third, balancer.stats().in_flight) == ("a", "a", "b", 3)
    assert (balancer.stats().picks, balancer.stats().in_flight) == (3, 0)
    with pytest.raises(coterie.NoBackendError, match="excluded"):
        balancer.lease(exclude=["a", "b"])


@pytest.mark.parametrize("base", [RoundRobin, LeastConnections])
@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("pick_calls_base", [False, True])
@pytest.mark.parametrize("done_calls_base", [False, True])
def test_an_own_pick_and_done_count_each_lease_once_and_drain(
    base: Any, depth: int, *, pick_calls_base: bool, done_calls_base: bool
) -> None:
    class Own(base):
        def pick(self, key=None, *, exclude=None):
            return super().pick(key, exclude=exclude) if pick_calls_base else "a"

        def done(self, backend, latency, ok=True):
            if done_calls_base:
                super().done(backend, latency, ok)

    balancer = Healthy(Own(["a"])) if depth else Own(["a"])
    last = balancer.lease()
    fail(balancer)
    with balancer.lease():
        assert balancer.stats().in_flight == 2
        balancer.remove("a")
    stats = balancer.stats().backends["a"]
    assert (stats.picks, stats.in_flight, stats.failures, stats.state) == (3, 1, done_calls_base, "draining")
    last.close()
    assert balancer.stats().backends == {}


def test_a_lease_is_counted_while_another_thread_is_in_done() -> None:
    entered, proceed = threading.Event(), threading.Event()

    class Slow(First):
        def done(self, backend, latency, ok=True):
            entered.set()
            assert proceed.wait(60)
            super().done(backend, latency, ok)

    balancer = Slow(["a"])
    with ThreadPoolExecutor(1) as threads:
        closing = threads.submit(balancer.lease().close)
        assert entered.wait(60)
        with balancer.lease():
            proceed.set()
            assert closing.result()
            assert (balancer.stats().picks, balancer.stats().in_flight) == (2, 1)


def test_a_done_may_pick_for_a_waiting_request() -> None:
    class Queued(LeastConnections):
        def done(self, backend, latency, ok=True):
            super().done(backend, latency, ok)
            self.pick()

    balancer = Queued(["a"])
    balancer.lease().close()
    assert balancer.stats().in_flight == 1


def test_a_lease_ends_although_done_raises() -> None:
    class Broken(First):
        def done(self, *_):
            raise KeyError("latency")

    balancer = Broken(["a"])
    with pytest.raises(KeyError, match="latency"):
        balancer.lease().close()
    assert (balancer.stats().picks, balancer.stats().in_flight) == (1, 0)


def test_a_lease_is_counted_if_the_policy_asks_another_balancer() -> None:
    inner = Counting("web", ["a"])
    inner.lease().close()

    class Outer(RoundRobin):
        def pick(self, key=None, *, exclude=None):
            return inner.pick(key, exclude=exclude)

        def done(self, backend, latency, ok=True):
            inner.done(backend, latency, ok)

    balancer = Outer(["a"])
    with balancer.lease():
        assert balancer.stats().in_flight == inner.stats().in_flight == 1
    assert balancer.stats().in_flight == inner.stats().in_flight == 0


def test_a_refused_choice_does_not_end_the_request_of_another_lease() -> None:
    class Fixed(RoundRobin):
        def pick(self, *_, **_options):
            return "a"

    balancer = Fixed(["a", "b"])
    with balancer.lease():
        with pytest.raises(coterie.ConfigError, match="must not get"):
            balancer.lease(exclude=["a"])
        assert [each.in_flight for each in balancer.stats().backends.values()] == [1, 0]


@pytest.mark.parametrize("depth", [0, 1, 2])
def test_each_request_reaches_pick_and_done_once(depth: int) -> None:
    balancer = policy = Counting("web", iter("ab"))
    for _ in range(depth):
        balancer = Healthy(balancer, consecutive_failures=2)
    with balancer.lease() as backend:
        assert policy.open == {backend: 1}
    fail(balancer)
    stats = balancer.stats()
    assert (policy.open.total(), policy.outcomes) == (0, [True, False])
    assert (stats.picks, stats.failures, stats.in_flight) == (2, 1, 0)
    assert {each.state for each in stats.backends.values()} == {"active"}


def test_layers_keep_an_own_policy_from_the_backends_that_they_refuse() -> None:
    labels = {"a": {"tls": False}, "b": {"tls": True}, "c": {"tls": True}}
    trusted = Trusted(First(labels.keys()), require={"tls": True}, labels=labels)
    balancer = Healthy(trusted, consecutive_failures=1)
    assert balancer.pick() == "b"
    fail(balancer)
    assert balancer.pick() == "c"
    with pytest.raises(coterie.NoBackendError, match="'tls' is False"):
        balancer.pick(exclude=["c"])


def test_a_layer_ejects_a_backend_whose_policy_overrides_done() -> None:
    balancer = Healthy(Counting("web", ["a", "b"]), consecutive_failures=1)
    balancer.done(failed := balancer.pick(), 0.1, ok=False)
    assert failed not in {balancer.pick() for _ in range(30)}


@pytest.mark.parametrize("choice", ["a", "http://a"])
def test_a_choice_that_may_not_serve_is_refused(choice: str) -> None:
    class Fixed(RoundRobin):
        def pick(self, *_, **_options):
            return choice

    balancer = Trusted(Fixed(["a", "b"]), require={"tls": True}, labels={"b": {"tls": True}})
    with pytest.raises(coterie.ConfigError, match="not in exclude"):
        balancer.lease()
    assert balancer.stats().in_flight == 0


def test_a_pick_may_take_a_lease_itself() -> None:
    class Closed(RoundRobin):
        def pick(self, *_, **_options):
            with self.lease() as backend:
                return backend

    balancer = Closed(["a", "b"])
    assert [balancer.pick() for _ in range(3)] == ["a", "b", "a"]


def test_only_the_call_of_init_gives_the_backends() -> None:
    class Careful(RoundRobin):
        def __init__(self, banned):
            super().__init__()
            self.banned = banned

    assert Careful(["bad"]).backends == []


@pytest.mark.parametrize("use", [len, Balancer.pick, Balancer.lease, Balancer.stats, Healthy, copy.copy])
def test_a_balancer_without_init_names_the_remedy(use: Any) -> None:
    class Unbuilt(RoundRobin):
        def __init__(self, backends):
            self.given = backends

    with pytest.raises(TypeError, match=r"super\(\).__init__"):
        use(Unbuilt(["a"]))


def test_a_proxy_without_init_names_the_remedy() -> None:
    class Unbuilt(balance.Proxy):
        def __init__(self, listen):
            self.given = listen

    with pytest.raises(TypeError, match=r"super\(\).__init__"):
        Unbuilt("127.0.0.1:0").stats()


def test_a_proxy_or_a_hashed_balancer_refuses_a_method_that_it_cannot_call() -> None:
    class Pinned(coterie.ring.Maglev):
        def get(self, _key):
            return "a"

    with pytest.raises(TypeError, match="overrides get"):
        Hashed(Pinned(["a", "b"]))
    with pytest.raises(coterie.ConfigError, match="overrides done"):
        balance.Proxy("127.0.0.1:0", type("Batching", (Late, RoundRobin), {})(["127.0.0.1:1"]))


def test_a_method_with_another_signature_is_an_error_that_leaves_no_request_open() -> None:
    class Regional(RoundRobin):
        def pick(self, *, region):
            return region

    class Short(RoundRobin):
        def done(self, backend):
            super().done(backend, 0)

    for balancer, signature in (Regional(["a"]), "exclude=None"), (Short(["a"]), "ok=True"):
        with pytest.raises(TypeError, match=signature):
            balancer.lease().close()
        assert balancer.stats().in_flight == 0


class Late:
    def done(self, backend, latency, ok=True):
        vars(self).setdefault("reports", []).append((backend, latency, ok))

    def flush(self):
        while self.reports:
            super().done(*self.reports.pop())


@pytest.mark.parametrize("base", [RoundRobin, LeastConnections, balance.PeakEwma])
@pytest.mark.parametrize("depth", [0, 1])
def test_a_late_done_adds_only_the_outcome(base: Any, depth: int) -> None:
    policy = type("Batching", (Late, base), {})(["a"])
    balancer = Healthy(policy) if depth else policy
    with balancer.lease():
        fail(balancer)
        policy.flush()
        balancer.remove("a")
        stats = balancer.stats().backends["a"]
        assert (stats.picks, stats.in_flight, stats.failures, stats.state) == (2, 1, 1, "draining")
    assert balancer.stats().backends == {}
    policy.flush()
    with pytest.raises(coterie.UnknownNodeError):
        base.done(policy, "a", 0.1)


def test_a_late_done_leaves_the_load_of_a_busy_backend() -> None:
    balancer = type("Batching", (Late, LeastConnections), {})(["a", "b"])
    balancer.pick(exclude=["b"])
    balancer.lease(exclude=["b"]).close()
    balancer.flush()
    for _ in range(4):
        with balancer.lease() as backend:
            assert backend == "b"


def test_plain_calls_are_not_observed_after_a_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    balancer = Counting("web", ["a"])
    balancer.lease().close()
    monkeypatch.delattr(Balancer, "_note_request")
    balancer.done(balancer.pick(), 0.1)
    assert balancer.outcomes == [True, True]


@pytest.mark.parametrize("policy", [RoundRobin, balance.WeightedRoundRobin, LeastConnections])
def test_the_first_picks_of_copies_follow_the_weights(policy: Any) -> None:
    weights = dict.fromkeys("abc", 1) if policy is RoundRobin else {"a": 5, "b": 2, "c": 1}
    stored = pickle.dumps(Healthy(policy(weights)))
    picks = Counter(pickle.loads(stored).pick() for _ in range(2000))
    for backend, weight in weights.items():
        assert picks[backend] / 2000 == pytest.approx(weight / sum(weights.values()), abs=0.07)


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))])
def test_a_copy_has_the_present_backends_weights_and_labels_and_is_independent(duplicate: Any) -> None:
    balancer = Trusted(Counting("web", ["a", "b"]), require={"tls": True})
    balancer.label("a", {"tls": True})
    balancer.add("c", 3, labels={"tls": True})
    balancer.remove(balancer.pick(exclude=["c"]))
    twin = duplicate(balancer)
    states = {backend: (each.weight, each.state) for backend, each in twin.stats().backends.items()}
    assert (states, twin.below.title) == ({"b": (1, "refused"), "c": (3, "active")}, "web")
    twin.remove("b")
    assert balancer.backends == ["b", "c"]


def test_a_copy_follows_the_same_service() -> None:
    with coterie.connect("memory:copied-balancer") as client:
        service = client.service("web")
        twin = copy.copy(RoundRobin(service))
        service.register("127.0.0.1:1")
        eventually(lambda: twin.backends == ["127.0.0.1:1"])


@pytest.mark.parametrize(
    ("policy", "remedy"),
    [
        ("weighted", "policy=coterie.balance.WeightedRoundRobin"),
        (None, "policy=coterie.balance.WeightedRoundRobin"),
        (RoundRobin(["a"]), "policy=RoundRobin"),
        (Healthy, "lambda nodes: Healthy"),
        (Hashed, "lambda nodes: Hashed"),
        (coterie.ConsistentHash, "lambda nodes: Hashed"),
    ],
)
def test_a_wrong_policy_names_the_remedy(policy: object, remedy: str) -> None:
    with pytest.raises(TypeError, match=remedy):
        check_policy(policy)


@pytest.mark.parametrize("wrong", ["weighted", RoundRobin, ["a"]])
def test_a_wrong_balancer_or_ring_names_the_remedy(wrong: Any) -> None:
    with pytest.raises(TypeError, match=r"Healthy\(RoundRobin\(backends\)"):
        Healthy(wrong)
    with pytest.raises(TypeError, match=r"Hashed\(ConsistentHash\(backends\)"):
        Hashed(wrong)


def test_the_policies_with_weights_are_known() -> None:
    weighted = [balance.WeightedRoundRobin, First, functools.partial(balance.WeightedRandom, seed=1)]
    others = [RoundRobin, balance.Random, lambda nodes: First(nodes[::-1])]
    for policy in [*weighted, *others]:
        check_policy(policy)
        assert takes_weights(policy) == (policy in weighted)


class Plain(balance.WeightedRoundRobin):
    def add(self, backend):
        super().add(backend, 3)

    def remove(self, backend):
        super().remove(backend, drain=False)


@pytest.mark.parametrize("layer", [Healthy, lambda below: Trusted(below, require={}, labels=lambda _: {})])
def test_a_layer_passes_on_only_the_arguments_that_it_got(layer, caplog) -> None:
    with coterie.connect("memory:") as client, client.service("plain") as service:
        service.register("127.0.0.1:1")
        balancer = layer(Plain(service))
        service.register("127.0.0.1:2")
        service.unregister("127.0.0.1:1")
        eventually(lambda: balancer.backends == ["127.0.0.1:2"])
        assert balancer.pick() == "127.0.0.1:2"
        assert balancer.stats().backends["127.0.0.1:2"].weight == 3
        with pytest.raises(TypeError, match="drain"):
            balancer.remove("127.0.0.1:2", drain=True)
    assert not caplog.records


@dataclasses.dataclass
class Unhashable(RoundRobin):
    servers: Any

    def __post_init__(self):
        super().__init__(self.servers)


def test_a_dataclass_can_be_copied_and_follow_a_service() -> None:
    balancer = Unhashable(["a"])
    assert copy.copy(balancer).backends == pickle.loads(pickle.dumps(balancer)).backends == ["a"]
    with coterie.connect("memory:") as client, client.service("unhashable") as service:
        follower = Unhashable(service)
        service.register("127.0.0.1:1")
        eventually(lambda: follower.backends == ["127.0.0.1:1"])


def test_hashed_follows_a_service_through_an_add_node_without_a_weight() -> None:
    class Classic(coterie.ConsistentHash):
        def add_node(self, node):
            super().add_node(node)

    with coterie.connect("memory:") as client, client.service("classic") as service:
        balancer = Hashed(Classic(service))
        balancer.add("127.0.0.1:1")
        service.register("127.0.0.1:2")
        eventually(lambda: balancer.ring.nodes == {"127.0.0.1:1", "127.0.0.1:2"})
