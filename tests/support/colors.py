"""How different two colors look. A color has three sRGB channels from 0 to 1."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence

Color = Sequence[float]
# The two matrices that define the color space Oklab.
_TO_CONES = [(0.41222, 0.53633, 0.05145), (0.21190, 0.68070, 0.10740), (0.08830, 0.28172, 0.62998)]
_TO_OKLAB = [(0.21045, 0.79362, -0.00407), (1.97800, -2.42859, 0.45059), (0.02590, 0.78277, -0.80868)]


def rgb(color: str) -> Color:
    """The channels of a color such as "#0044cc"."""
    return [channel / 255 for channel in bytes.fromhex(color[1:])]


def least_distance(colors: Iterable[Color]) -> float:
    """The distance in Oklab of the two closest colors. 0.02 is just noticeable, and black and white are 1 apart."""
    return min(itertools.starmap(math.dist, itertools.combinations(map(_oklab, colors), 2)))


def _oklab(color: Color) -> list[float]:
    linear = [it / 12.92 if it <= 0.04045 else ((it + 0.055) / 1.055) ** 2.4 for it in color]
    return _multiply(_TO_OKLAB, [math.cbrt(it) for it in _multiply(_TO_CONES, linear)])


def _multiply(matrix: Iterable[Color], vector: Color) -> list[float]:
    return [sum(one * other for one, other in zip(row, vector, strict=True)) for row in matrix]
