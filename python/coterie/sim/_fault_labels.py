"""What the fault in a row of a trace affects, and its label."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import product

from coterie.sim._values import Value

_LABELS = {
    "Drop": "drops",
    "Duplicate": "duplicates",
    "Reorder": "reorders",
    "Corrupt": "damages",
    "SlowLink": "slow link",
    "FalseEvidence": "said to be gone",
    "Pause": "paused",
    "Jump": "clock leaps",
    "Drift": "clock drifts",
    "SlowDisk": "slow disk",
    "FailSync": "sync fails",
    "FullDisk": "full disk",
    "StalledDisk": "disk stalls",
    "Rot": "bit rots",
}
_UNITS = {"s": 1.0, "ms": 1e-3, "µs": 1e-6}


def is_of_links(fault: Value) -> bool:
    """Return whether a fault affects links instead of processes."""
    return fault.kind in {"Partition", "OneWay", "Bridge"} or "on" in fault.fields


def sides_of(fault: Value, everybody: Iterable[int]) -> tuple[frozenset[int], frozenset[int]]:
    """Return the two groups that a `Partition` or a `Bridge` separates."""
    if fault.kind == "Bridge":
        return frozenset(fault["left"]), frozenset(fault["right"])
    return frozenset(fault["side"]), frozenset(everybody).difference(fault["side"])


def nodes_of(fault: Value, everybody: Iterable[int]) -> frozenset[int]:
    """Return the processes that a fault names, or all if it names none."""
    everyone = frozenset(everybody)
    if fault.kind == "Partition":
        # Readers see the smaller side as the one that is cut off.
        return min(sides_of(fault, everyone), key=len)
    fields = fault.fields
    named = {fields.get("node"), fields.get("about")}
    for group in ("from", "to", "left", "right", "core"):
        named.update(fields.get(group, ()))
    if "on" in fields:
        named.update(fault["on"].fields.values())
    return frozenset(node for node in everyone if node in named) or everyone


def cuts_of(fault: Value, everybody: Iterable[int]) -> set[tuple[int, int]]:
    """Return the directed links that a fault cuts."""
    everyone = frozenset(everybody)
    if fault.kind == "OneWay":
        links = set(product(fault["from"] or everyone, fault["to"] or everyone))
    elif fault.kind in {"Partition", "Bridge"}:
        left, right = sides_of(fault, everyone)
        links = {*product(left, right), *product(right, left)}
    else:
        links = set()
    return {(one, other) for one, other in links if one != other and everyone >= {one, other}}


def label_of(fault: Value, names: Mapping[int, str]) -> str:
    """Return a few words for a fault. `names` has the name of each process."""

    def listed(nodes: Iterable[int | None]) -> str:
        return " ".join(names.get(node, f"n{node}") for node in sorted(filter(None, nodes))) or "all"

    if fault.kind in {"Partition", "Bridge"}:
        return f"cut: {' | '.join(map(listed, sides_of(fault, names)))}"
    if fault.kind == "OneWay":
        return f"one way: {listed(fault['from'])} ↛ {listed(fault['to'])}"
    if fault.kind == "Heal":
        return f"healed: {'all' if names.keys() == set(fault['core']) else listed(fault['core'])}"
    label = _LABELS.get(fault.kind, fault.kind) + _amounts_of(fault)
    links = fault.fields.get("on")
    if links and any(links.fields.values()):
        label += f" {listed([links['from']])} → {listed([links['to']])}"
    return label


def _amounts_of(fault: Value) -> str:
    words = ""
    if "rate" in fault.fields:
        words += f" {fault['rate']:.0%}"
    if "by" in fault.fields:
        unit, size = next((it for it in _UNITS.items() if fault["by"] >= it[1]), ("ns", 1e-9))
        words += f" +{fault['by'] / size:.3g} {unit}"
    if "ppm" in fault.fields:
        words += f" {fault['ppm']:+d} ppm"
    return words
