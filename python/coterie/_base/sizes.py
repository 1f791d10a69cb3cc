"""Amounts of memory in settings."""

from __future__ import annotations

import re

_UNITS = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
_UNITS |= {"ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}


def parse_bytes(text: float | str) -> int:
    """Parse an amount of memory in bytes: ``"64 MiB"``, ``"2GB"`` or ``1e9``."""
    if not isinstance(text, str):
        return int(text)
    amount = re.fullmatch(r"\s*([\d_.]+(?:e[+-]?\d+)?)\s*([kmgt]?i?)b?(?:ytes?)?\s*", text.lower())
    if amount is None or amount[2] not in _UNITS:
        raise ValueError(f"{text!r} is not an amount of memory; write it like '64 MiB' or '2 GB'")
    return int(float(amount[1]) * _UNITS[amount[2]])
