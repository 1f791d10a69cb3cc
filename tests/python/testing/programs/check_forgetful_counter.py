import coterie.testing
from coterie import sim


class Counter(sim.Process):
    def start(self, now, random, records, out):
        self.value = records[-1] if records else 0

    def request(self, now, id, request, out):
        self.value += 1
        out.answer(id, self.value)


@coterie.testing.worlds(Counter, seeds=50, members=1, faults=sim.Faults.swarm(early=0.0))
def test_no_number_is_given_twice(world):
    numbers = []
    for _ in range(20):
        asked = world.request(1, "next")
        world.run(1)
        if answer := world.answer(asked):
            numbers.append(answer.value)
    assert len(numbers) == len(set(numbers))
