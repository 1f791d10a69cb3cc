from dataclasses import dataclass

from coterie import raft, sim


@dataclass(frozen=True)
class Note:
    words: dict


class Talker(sim.Process):
    def start(self, now, random, records, out):
        self.random = random
        out.set("talk", now + random.uniform(0.01, 0.02))

    def receive(self, now, sender, message, out):
        if isinstance(message, Note):
            out.persist(message)
            out.promise(sender, {"heard": message.words, "at": now})

    def expire(self, now, timer, out):
        words = {word: self.random.unit() for word in ("alpha", "beta", "gamma")}
        out.send(1 + self.random.below(5), Note(words))
        out.set("talk", now + 0.02)


digests = []
for factory in (raft.Node, lambda id: Talker(), lambda id: Talker() if id > 3 else raft.Node(id)):
    world = sim.World(factory, members=5, seed=7)
    world.run(seconds=10, faults=sim.Faults.swarm())
    digests.append(world.digest)
world = sim.World(raft.Node, members=5, seed=7, clients=sim.Clients())
world.run(seconds=20, faults=sim.Faults.swarm())
print(*digests, world.digest)
