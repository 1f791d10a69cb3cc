import collections
import pickle
import sys

from coterie._cluster.recipes.objects.records import packed
from coterie._cluster.recipes.objects.replicas import Replica
from coterie._cluster.recipes.pickling.pickles import digest_of


class Jobs(set):
    pass


words = {f"job{number}" for number in range(20)}
pairs = {(word, 1) for word in words}
mixed = {*words, *pairs, None, 1, 2.5, b"x", (1, None), frozenset(words), frozenset(pairs)}
calls = [
    (set, [("update", mixed), *[("pop",)] * len(mixed)]),
    (Jobs, [("update", words), ("pop",)]),
    (list, [("extend", words), ("__iadd__", words), ("__setitem__", slice(2), words), ("append", words)]),
    (collections.deque, [("extendleft", frozenset(words))]),
    (dict, [("update", pairs), ("clear",), ("__ior__", pairs), ("popitem",), ("__setitem__", 1, words)]),
    (collections.Counter, [("update", words), ("subtract", pairs)]),
]
copies = [Replica("it", kind) for kind, _ in calls]
if sys.argv[1] == "call":
    batches = [
        packed(it.calls.encode(name, tuple(args), {}) for name, *args in its)
        for it, (_, its) in zip(copies, calls, strict=True)
    ]
    sys.stdout.buffer.write(pickle.dumps(batches))
else:
    for it, batch in zip(copies, pickle.load(sys.stdin.buffer), strict=True):
        outcomes = it.apply(batch, is_ours=True)
        assert not any(outcome.error for outcome in outcomes), outcomes
        print(digest_of([outcome.value for outcome in outcomes]), digest_of(it.state))
    assert copies[2].state[-1] == copies[4].state[1] == words
