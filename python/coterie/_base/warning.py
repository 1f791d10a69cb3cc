"""Warnings that point to the user's code."""

import sys
import warnings


def warn_caller(message: str, category: type[Warning] = RuntimeWarning) -> None:
    """Issue a warning for the line of the program that has called Coterie."""
    frame = sys._getframe()  # noqa: SLF001 - documented, despite its name
    level = 1
    while frame.f_back and str(frame.f_globals.get("__name__")).partition(".")[0] in (
        "coterie",
        "contextlib",
        "django",
    ):
        frame = frame.f_back
        level += 1
    warnings.warn(message, category, stacklevel=level)
