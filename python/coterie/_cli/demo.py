"""`coterie demo`: a short tour of the features."""

from __future__ import annotations

import argparse


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    command.add_argument("--plain", action="store_true", help="no bold titles, even on a terminal")


def run(args: argparse.Namespace) -> int:
    """Run the tour."""
    from coterie._cli import _tour  # noqa: PLC0415 - it imports most of the package, which completion must not wait for

    _tour.run(plain=args.plain)
    return 0
