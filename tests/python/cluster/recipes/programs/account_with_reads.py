import collections

import coterie.client


class Account:
    def __init__(self):
        self.orders = collections.defaultdict(list)

    def place(self, customer):
        self.orders[customer].append(1)

    @coterie.client.reads
    def spent(self, customer):
        return sum(self.orders[customer])

    @coterie.client.reads
    def __repr__(self):
        return str(self.orders["nobody"])
