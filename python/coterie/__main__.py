"""The command ``coterie``: also ``python -m coterie``."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from typing import Any

from coterie import __version__
from coterie._cli import access, backups, command, options, proxy as _proxy_command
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
    parser = argparse.ArgumentParser(prog="coterie", description="Building blocks of distributed systems.")
    parser.add_argument("--version", action="version", version=f"coterie {__version__}")
    commands = parser.add_subparsers(dest="command", required=True)
    demo = commands.add_parser("demo", help="run a short tour of the features")
    demo.add_argument("--plain", action="store_true", help="no bold titles, even on a terminal")
    demo.set_defaults(run=_run_demo)
    command.add(commands)
    access.add(commands)
    backups.add(commands)
    # Declaring the proxy's options loads its modules, so other commands go without them.
    named = sys.argv[1:2] if arguments is None else list(arguments[:1])
    _proxy_command.add(commands, is_wanted=named in (["proxy"], ["completion"]))
    complete = commands.add_parser(
        "completion",
        help="print a script that completes commands and options",
        description='Prints a script for a shell. Load it when the shell starts: eval "$(coterie completion bash)" in ~/.bashrc, the '
        "same with zsh in ~/.zshrc, and `coterie completion fish | source` in ~/.config/fish/config.fish.",
    )
    complete.add_argument("shell", choices=options.SHELLS)
    complete.set_defaults(run=lambda chosen: _run_completion(chosen.shell, commands))
    chosen = parser.parse_args(arguments)
    try:
        status: int = chosen.run(chosen)
        sys.stdout.flush()  # so that a closed pipe raises here, and not while the interpreter shuts down
    except CoterieError as error:
        message = options.with_options(str(error), commands.choices[chosen.command])
        print(f"coterie {chosen.command}: {message}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130  # the status that shells report after SIGINT
    except BrokenPipeError:
        # The reader has closed the pipe, as `head` does. Discard the buffered output, or the interpreter's
        # last flush would raise again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except OSError as error:
        cause = f"{error.strerror}: {error.filename}" if error.filename else error
        print(f"coterie {chosen.command}: {cause}", file=sys.stderr)
        return 1
    return status


def _open_closed_outputs() -> None:
    """Replace a closed standard output or error, as some supervisors and cron jobs leave it.

    The null device also takes the free descriptor, which a member's next file would get otherwise.
    """
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: PTH123, SIM115 - open until the end


def _run_completion(shell: str, commands: Any) -> int:
    print(options.completion(shell, commands), end="")
    return 0


def _run_demo(chosen: argparse.Namespace) -> int:
    # Imported here, because the tour imports many modules that other commands do not need.
    from coterie._cli import demo as _demo  # noqa: PLC0415 - see the line above

    _demo.run(plain=chosen.plain)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
