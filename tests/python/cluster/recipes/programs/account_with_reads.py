import collections

import coterie.client


class Account:
    def __init__(self):
        self.orders, self.padding = collections.defaultdict(list), bytes(size)  # noqa: F821 - the test sets it

    def place(self, customer):
        self.orders[customer].append(1)

    @coterie.client.reads
    def spent(self, customer):
        return sum(self.orders[customer])

    @coterie.client.reads
    def __repr__(self):
        return str(self.orders["nobody"])
