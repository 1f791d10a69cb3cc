import functools

BLOCKED = set()
seen = []


class Limits:
    LOWEST = 0


@functools.cache
def is_allowed(number):
    seen.append(number)
    return number >= Limits.LOWEST and number not in BLOCKED
