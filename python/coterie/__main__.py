"""The command ``coterie``: also ``python -m coterie``."""

from __future__ import annotations

import argparse
import gc
import os
import sys
from collections.abc import Sequence
from importlib import import_module

from coterie import _coterie
from coterie._base.system import console
from coterie._cli import COMMANDS
from coterie._cli._shared import Parser, complain, with_variables
from coterie.exceptions import CoterieError

__all__ = ["main"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit status.

    Parameters
    ----------
    arguments : sequence of str, optional
        The arguments; by default those of the command line.

    Returns
    -------
    int
        The exit status: 0 for success.

    Examples
    --------
    >>> from coterie.__main__ import main
    >>> try:
    ...     main(["--version"])
    ... except SystemExit as end:
    ...     end.code
    coterie ...
    0
    """
    _open_closed_outputs()
    console.prepare_output()
    parser = Parser(prog="coterie", description="Building blocks of distributed systems.")
    parser.add_argument("--version", action="version", version=f"coterie {_coterie.version()}")
    commands = parser.add_subparsers(dest="command", required=True)
    words = [*(sys.argv[1:] if arguments is None else arguments)]
    named = next((word for word in words if not word.startswith("-")), None)
    if arguments is None:
        gc.disable()  # see below
    for name, (module_name, summary) in COMMANDS.items():
        command = commands.add_parser(name, help=summary)
        # For a fast start, import only the requested command. `completion` is the exception: it needs all commands.
        if named in (name, "completion"):
            module = import_module(f"coterie._cli.{module_name}")
            suffix = name.replace("-", "_")
            getattr(module, f"declare_{suffix}")(command)
            if name == named:
                start = words.index(name) + 1
                words[start:] = command.with_url_option(words[start:])
                command.set_defaults(command_line=words[start:])
            command.set_defaults(run=getattr(module, f"run_{suffix}"), commands=commands.choices)
    if arguments is None:
        # The modules last as long as this process, so the garbage collector need not visit them, not even at exit.
        gc.freeze()
        gc.enable()
    args = _parse(parser, words)
    try:
        status: int = args.run(args) or 0
        sys.stdout.flush()  # so that a closed pipe raises here, and not while the interpreter shuts down
    except CoterieError as error:
        complain(args, commands.choices[args.command].with_options(with_variables(str(error), args)))
        return 1
    except KeyboardInterrupt:
        return 130  # the status that shells report after SIGINT
    except OSError as error:
        if console.is_closed_output(error):
            # The reader has closed the pipe, as `head` does. Discard the buffered output, or the interpreter's
            # last flush would raise again.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return 0
        complain(args, f"{error.strerror}: {error.filename}" if error.filename else str(error))
        return 1
    return status


def _parse(parser: Parser, words: list[str]) -> argparse.Namespace:
    """Parse the words. If that fails, and an option precedes the command, add the remedy to argparse's message."""
    try:
        return parser.parse_args(words)
    except SystemExit as end:
        command = next((word for word in words if word in COMMANDS), None)
        if end.code and command and words[0].startswith("--"):
            option = words[0].partition("=")[0]
            print(
                f"coterie: write options after the command: coterie {command} {option} ...", file=sys.stderr
            )
        raise


def _open_closed_outputs() -> None:
    """Replace a closed stdout or stderr with the null device. Some supervisors and cron jobs close them.

    This also occupies the free descriptor, which would otherwise go to the next file that a member opens.
    """
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: PTH123, SIM115 - open until the end


if __name__ == "__main__":
    raise SystemExit(main())
