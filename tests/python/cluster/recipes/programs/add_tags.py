import sys

import coterie


class Shop:
    def __init__(self):
        self.tags = set()

    def add(self, count):
        self.tags.update(f"tag {number}" for number in range(count))


url, secret, count = sys.argv[1:]
with coterie.connect(url, secret=bytes.fromhex(secret), timeout=30) as client:
    client.object("shop", Shop).add(int(count))
