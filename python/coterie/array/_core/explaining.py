"""The text that describes how an array would be computed."""

from __future__ import annotations

import collections
import itertools
import re

from coterie._coterie import array_explain
from coterie.array._core.base import Array, state_of
from coterie.array._core.calls import node
from coterie.array._core.masks import Masked
from coterie.array._core.resolver import unresolved_of
from coterie.array._core.selection import Filtered


def explain(array: Array) -> str:
    """Describe how an array would be computed."""
    unresolved = unresolved_of(array)
    if unresolved is None:
        standalone = state_of(array).standalone
        return _folded(array_explain([standalone[0] if standalone else node(array)]))
    if isinstance(unresolved, Masked):
        return _folded(array_explain([node(unresolved.data), node(unresolved.mask)]))
    if isinstance(unresolved, Filtered):
        return f"{explain(unresolved.mask)}\nthen what the mask leaves is picked from\n{explain(unresolved.values)}"
    return (
        "NumPy works on whole arrays here, as the number of elements is not known before or they are objects"
    )


def _folded(text: str) -> str:
    """Shorten the text of `explain` by counting repeated results and repeated passes, as in ``2-13. 12 times: …``."""

    def results(match: re.Match[str]) -> str:
        counts = collections.Counter(match[0].split(", "))
        return ", ".join(name if times == 1 else f"{name} {times} times" for name, times in counts.items())

    text = re.sub(r"(?m)(?<=computes )(the|an) [a-z ]+(, (the|an) [a-z ]+){2,}(?=$|[,;])", results, text)
    lines = []
    for (*_, what), group in itertools.groupby(text.split("\n"), lambda line: line.partition(". ")[1:]):
        same = list(group)
        first, last = (line.partition(". ")[0] for line in (same[0], same[-1]))
        lines += [f"{first}-{last}. {len(same)} times: {what}"] if same[1:] and first.isdigit() else same
    return "\n".join(lines)
