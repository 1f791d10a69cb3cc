"""Stands in for the library of a payment provider."""


class DeclinedError(Exception):
    pass


def charge(card, cents, *, idempotency_key):
    """Return the id of a payment. A provider charges only once for each key."""
    if card == "expired":
        raise DeclinedError(f"the card cannot pay {cents} cents")
    return f"payment-{idempotency_key}"
