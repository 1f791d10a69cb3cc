import os

from coterie.balance import Healthy, PeakEwma, PowerOfTwoChoices, Random, WeightedRandom


def leased(balancer):
    with balancer.lease() as backend:
        return backend


def in_child(choose):
    out, into = os.pipe()
    if not (child := os.fork()):
        os.write(into, "".join(choose() for _ in range(100)).encode())
        os._exit(0)
    os.waitpid(child, 0)
    return os.read(out, 100)


for kind in (Random, WeightedRandom, PowerOfTwoChoices, PeakEwma):
    free, seeded = kind(list("abcd")), kind(list("abcd"), seed=1)
    layer = Healthy(free)
    for choose in (free.pick, layer.pick, lambda: leased(free)):
        assert in_child(choose) != in_child(choose), kind
    assert in_child(seeded.pick) == in_child(seeded.pick), kind
