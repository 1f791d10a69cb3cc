"""A module with many kinds of settings."""

import logging
import random
import uuid
from os import environ  # noqa: F401 - a library's object, which is no setting

import requests

log = logging.getLogger(__name__)


class Plan:
    def __init__(self, price):
        self.price = price


class Limits:
    rows = 1


FREE, PAID = Plan(0), Plan(9)
PLAN = FREE
DEFAULTS = {"rate": 1}
OPTIONS = DEFAULTS
HOSTS = ["a"]
RUN = uuid.uuid4()
RANDOM = random.Random()
SESSION = requests.Session()
KEY = lambda: 1  # noqa: E731 - a lambda is data


def hosts(hosts=HOSTS):
    return hosts
