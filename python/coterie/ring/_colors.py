"""Chooses the colors of the nodes in the picture of a ring.

A color cannot follow from the name alone, because some names would then look alike. Nor can it follow from the set of
names, because removing a node would then recolor others. So the process remembers the colors that it has shown.
"""

from __future__ import annotations

from collections.abc import Sequence

# All colors are visible on light and on dark pages. The main colors are as far apart in Oklab as that allows. There is
# one more than `_FEW`, so that a node that replaces another one gets a color of its own.
_MAIN = "#0044cc #ddbb55 #994400 #ff99ee #33aa00 #9966ff #66ccff #990088 #ff5544 #558899 #006600".split()  # noqa: SIM905 - one line
_EXTRA = "#dd44aa #225566 #0099ff #55cc99 #bb7700 #cc0044 #7733cc #775588 #aa99ee".split()  # noqa: SIM905 - one line
# Up to this many nodes get only main colors.
_FEW = 10
_REMEMBERED = 1000

# The latest color of each name. The names of the latest picture come last.
_shown: dict[str, str] = {}


def node_colors(names: Sequence[str]) -> list[str]:
    """Return a different color for each of up to 20 names. A name keeps the color that it had, where possible."""
    global _shown  # noqa: PLW0603 - it is replaced as a whole, so threads need no lock
    shown = _shown
    palette = _MAIN if len(names) <= _FEW else _MAIN + _EXTRA
    # Of two names that had the same color in different pictures, the more recent one keeps it.
    owners = {color: name for name, color in shown.items() if name in names and color in palette}
    colors = {name: color for color, name in owners.items()}
    # A new node gets the color that has been out of sight the longest, so it does not look like one that has just left.
    last_use = {color: position for position, color in enumerate(shown.values())}
    free = [color for color in palette if color not in owners]
    free.sort(key=lambda color: (color in _EXTRA, last_use.get(color, -1)))
    colors |= zip([name for name in names if name not in colors], free, strict=False)
    earlier = [(name, color) for name, color in shown.items() if name not in colors]
    _shown = dict(earlier[-_REMEMBERED:]) | colors
    return [colors[name] for name in names]
