"""`coterie demo`: a short tour of the features."""

from __future__ import annotations

import argparse

from coterie._cli._shared import Parser


def declare_demo(command: Parser) -> None:
    """Add the command's arguments."""
    command.add_argument("--plain", action="store_true", help="no bold titles, even on a terminal")


def run_demo(args: argparse.Namespace) -> None:
    """Run the tour."""
    from coterie._cli import _tour  # it imports most of the package, which completion must not wait for

    _tour.run(plain=args.plain)
