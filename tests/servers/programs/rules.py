BLOCKED = set()
# These are too large to send as well, but each process gets the same results from them.
SQUARES = [number**2 for number in range(30_000)]
cache = {}
table = None


class Limits:
    LOWEST = 0


def block(count):
    global BLOCKED
    BLOCKED = set(range(count))


def is_allowed(number):
    global table
    table = table or list(range(30_000))
    cache[number] = SQUARES[number]
    return table[number] >= Limits.LOWEST and number not in BLOCKED


def is_allowed_after_loading(number):
    if len(BLOCKED) < 29_000:
        block(29_000)
    return is_allowed(number)
