"""A transfer that a crash can leave half done. Tests replace the comment in it with harmless statements."""

# ruff: noqa: F841 - those statements use the variables

import logging

log = logging.getLogger("shop")


class Form:
    def __init__(self):
        self.fields = {}

    def add(self, number):
        self.fields[number] = True


def double(number):
    return 2 * number


def transfer(client, amount):
    fields, form, total = [], Form(), 1
    # PADDING
    with client.lock("accounts"):
        client.kv["checking"] = str(int(client.kv["checking"]) - amount)
        client.kv["savings"] = str(int(client.kv["savings"]) + amount)
