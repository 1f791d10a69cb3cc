import coterie.testing  # noqa: F401 - the tests that are appended use it
from coterie import sim


class Hasty(sim.Process):
    """Member 1 tells the others a value once, and never again."""

    def start(self, now, random, records, out):
        self.value = records[-1] if records else None

    def request(self, now, id, request, out):
        self.receive(now, 1, request, out)
        for peer in (2, 3):
            out.send(peer, request)
        out.answer(id)

    def receive(self, now, sender, message, out):
        self.value = message
        out.checkpoint(message)
