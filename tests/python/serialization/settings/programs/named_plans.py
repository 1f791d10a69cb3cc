"""Constants of each kind, and settings that may hold them."""

import collections
import dataclasses
import enum


class Plan:
    def __init__(self, price):
        self.price = price


@dataclasses.dataclass(frozen=True)
class Zone:
    name: str
    plan: object = None


class Tier(enum.Enum):
    LOW = 1
    HIGH = 2


class Quote:
    def __init__(self, rates):
        self.rates = rates
        self.total = sum(rates.values())

    def __reduce__(self):
        return Quote, (self.rates,)


FREE, PAID = Plan(0), Plan(9)
OFF, ON = object(), object()
NORTH = Zone("north", PAID)
REGISTRY = {number: Plan(number) for number in range(2000)}
BY_TIER = {Tier.HIGH: Plan(5)}
RATES = {"a": 1}
CURRENT = FREE
ENABLED = {FREE}
MODE = (OFF,)
NESTED = GRAPH = QUOTE = None
QUEUE = collections.deque()
