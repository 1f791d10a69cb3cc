"""Options, option types and output helpers that several commands share."""

from __future__ import annotations

import argparse
import contextlib
import inspect
import logging
import math
import re
import shutil
import sys
import textwrap
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from coterie._base.address import without_password
from coterie._base.system import console
from coterie._cluster.connect.directories import LocalDirectory
from coterie._cluster.connect.environment import completed, variable
from coterie.exceptions import AuthError, ConfigError, UnavailableError

if TYPE_CHECKING:
    from coterie._cluster.member.dialer import Dialer

DEFAULT_URL = "coterie://127.0.0.1:7433"

#: The attributes of the parsed arguments that hold the secret and TLS options. `add_trust` adds those options.
TRUST_OPTIONS = ("secret_file", "tls_certificate", "tls_key", "tls_authority")

# The options whose names differ from those of their Python parameters.
_OPTION_FOR = {
    "secret": "--secret-file",
    "snapshot_log_entries": "--snapshot-entries",
    "tls": "--tls-certificate, --tls-key and --tls-authority",
}
# Matches a parameter name in an error message: a leading `name:`, a word in backticks, or a snake_case word.
_PARAMETER = re.compile(r"^(?P<first>\w+): |`(?P<quoted>\w+)`|\b(?P<long>[a-z]+(?:_[a-z]+)+)\b")
# Matches the advice in the error about a wrong secret. That advice suits Python programs, but not commands.
_PYTHON_ADVICE = re.compile(r"pass it as `secret`; `connect\(url\)` reads COTERIE_SECRET( [a-z]+)*")


class Parser(argparse.ArgumentParser):
    """The parser of a command. Its methods add the options that several commands share.

    A single-valued option that is given twice causes only a warning, because scripts override options that way.
    """

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self.register("action", None, _Once)

    def error(self, message: str) -> NoReturn:
        """Print the usage and a message, which may quote an address, and exit."""
        super().error(" ".join(map(without_password, message.split(" "))))

    @property
    def actions(self) -> list[argparse.Action]:
        """The parser's arguments and options, which argparse has no public way to list."""
        return self._actions

    def describe(self, text: str) -> None:
        """Set a command's help. The first paragraph appears above the options, and the others below them.

        Blank lines separate paragraphs, and a line that starts with ``- `` starts a list item.
        """
        # argparse would join all paragraphs into one, so they are wrapped here.
        width = min(max(shutil.get_terminal_size().columns - 2, 40), 100)

        def wrap(item: str) -> str:
            indent = "  " if item.startswith("- ") else ""
            words = " ".join(item.split())
            return textwrap.fill(words, width, subsequent_indent=indent, break_on_hyphens=False)

        description, *notes = text.strip().split("\n\n")
        self.formatter_class = argparse.RawDescriptionHelpFormatter
        self.description = wrap(description)
        self.epilog = "\n\n".join("\n".join(map(wrap, re.split(r"\n(?=- )", note))) for note in notes)

    def add_cluster_name(self) -> None:
        """Add the option for the name of the cluster."""
        self.add_argument(
            "--cluster",
            default=variable("CLUSTER") or "coterie",
            help="the cluster's name (default $COTERIE_CLUSTER, or coterie)",
        )

    def add_cluster(self, *, timeout: float) -> None:
        """Add the common options of `status`, `doctor`, `logs` and `dashboard`: the cluster, the timeout and JSON."""
        address = self.add_mutually_exclusive_group()
        address.add_argument("--url", default=default_url(), help="the address, as an option")
        address.add_argument(
            "url",
            nargs="?",
            default=argparse.SUPPRESS,
            help=f"the addresses of one or more members: coterie://host:port,…; or local:DIRECTORY (default $COTERIE_URL, or {DEFAULT_URL})",
        )
        self.add_cluster_name()
        self.add_argument(
            "--timeout",
            type=positive,
            default=variable("TIMEOUT") or timeout,
            help="seconds to wait for each member (default %(default)s)",
        )
        self.add_argument("--json", action="store_true", help="print JSON")

    def add_client(self, *, has_json: bool = True) -> None:
        """Add the options of a client."""
        self.add_argument(
            "--url",
            default=default_url(),
            help=f"the address; one with coterie:// may also be the first argument (default $COTERIE_URL, or {DEFAULT_URL})",
        )
        self.add_argument("--cluster", help="the cluster's name (default $COTERIE_CLUSTER, or coterie)")
        self.add_argument(
            "--timeout",
            type=positive,
            help="seconds to wait for each request (default $COTERIE_TIMEOUT, or 5)",
        )
        if has_json:
            self.add_argument("--json", action="store_true", help="print JSON")
        self.add_trust()

    def add_source(self, dest: str, *, metavar: str, help: str) -> None:  # noqa: A002 - as in argparse
        """Add a first positional argument that may be an address, and `--url` as an alternative to it."""
        self.add_argument(
            "--url",
            dest=dest,
            metavar="URL",
            default=default_url(),
            help=f"the address, in place of the first argument (default $COTERIE_URL, or {DEFAULT_URL})",
        )
        self.set_defaults(source_argument=self.add_argument(dest, metavar=metavar, help=help))

    def add_trust(self, title: str = "", description: str = "") -> None:
        """Add the options for authentication: secret and certificates. With `title`, they get their own help section."""
        group = self.add_argument_group(title, description) if title else self
        group.add_argument("--secret-file", help="file with the secret that members and clients share")
        group.add_argument(
            "--tls-certificate", help="certificate in PEM; needs --tls-key and --tls-authority"
        )
        group.add_argument("--tls-key", help="private key in PEM")
        group.add_argument("--tls-authority", help="certificate of the certificate authority, in PEM")

    def copy_defaults(self, cls: type) -> None:
        """Give each option so far the default of the class's parameter with the same name."""
        parameters = inspect.signature(cls).parameters
        for action in self._actions:
            parameter = parameters.get(action.dest)
            if parameter is not None and parameter.default is not parameter.empty:
                action.default = parameter.default

    def with_url_option(self, words: Sequence[str]) -> list[str]:
        """Return a command's words, after rewriting a first argument ``coterie://…`` to ``--url=coterie://…``.

        If `words` has no value for the positional argument of `add_source`, also remove that argument from the parser.
        """
        # Rewrite the address as a `--url` option. If the address were an optional positional argument,
        # argparse would misparse a command line that has an option between the address and the next argument.
        arguments = self._argument_positions(words)
        words = [*words]
        own = words[: words.index("--")] if "--" in words else words
        has_url = any(word.partition("=")[0] in ("--u", "--ur", "--url") for word in own)
        first = words[arguments[0]] if arguments and arguments[0] < len(own) else ""
        takes_url = any("--url" in action.option_strings for action in self._actions)
        if first.startswith("coterie://") and not has_url and takes_url:
            words[arguments[0]] = f"--url={first}"
            has_url = True
        source = self.get_default("source_argument")
        # A lone positional argument is not the source (see `add_source`), unless it is a keyword such as `verify`.
        if source and (has_url or (len(arguments) == 1 and first not in source.metavar.split("|"))):
            self._actions.remove(source)
        return words

    def _argument_positions(self, words: Sequence[str]) -> list[int]:
        """Return the positions of the words that are neither options nor their values."""
        options = [name for action in self._actions if action.nargs != 0 for name in action.option_strings]
        positions = list[int]()
        is_value = False
        for position, word in enumerate(words):
            if word == "--":
                return [*positions, *range(position + 1, len(words))]
            if not is_value and not word.startswith("-"):
                positions.append(position)
            # An option may be abbreviated.
            is_value = word.startswith("--") and any(option.startswith(word) for option in options)
        return positions

    def with_options(self, message: str) -> str:
        """Rewrite an error message of `Member` or `connect` so that it names command options instead of parameters."""
        arguments = {action.dest: action for action in self._actions}
        names = {name: it.option_strings[-1] for name, it in arguments.items() if it.option_strings}
        # Add the entries of `_OPTION_FOR`, but only for options that this command has.
        names |= {name: text for name, text in _OPTION_FOR.items() if text.split(",")[0] in names.values()}

        def option(match: re.Match[str]) -> str:
            name = match[match.lastgroup or 0]
            if name in names:
                return names[name] + (": " if match["first"] else "")
            # Drop the name of a positional argument, because the message already shows its value.
            return "" if match["first"] and name in arguments else match[0]

        return _PARAMETER.sub(option, message)


class _Once(argparse.Action):
    def __call__(
        self,
        parser: argparse.ArgumentParser,
        args: argparse.Namespace,
        value: object,
        option: str | None = None,
    ) -> None:
        given = vars(args).setdefault("given", {})
        if option is not None and given.setdefault(self.dest, value) != value:
            warning = f"{option} takes one value, so only its last counts"
            print(f"{parser.prog}: warning: {warning}", file=sys.stderr)
        setattr(args, self.dest, value)


def default_url() -> str:
    """Return the address for a command that was given none."""
    return variable("URL") or DEFAULT_URL


def settings_of(args: argparse.Namespace, cls: type, *, without: tuple[str, ...] = ()) -> dict[str, Any]:
    """Return the values of the options that are parameters of a class, as keyword arguments."""
    parameters = inspect.signature(cls).parameters
    return {name: value for name, value in vars(args).items() if name in parameters and name not in without}


def trust(args: argparse.Namespace, url: str | None = None) -> dict[str, Any]:
    """Return the values of the options of `add_trust`, as keyword arguments of `connect` and `Member`.

    Missing options come from the environment, or from the directory of a ``local:`` address. `url` is the address,
    if the command has no option of that name.
    """
    files = (args.tls_certificate, args.tls_key, args.tls_authority)
    if any(files) and not all(files):
        raise ConfigError("--tls-certificate, --tls-key and --tls-authority must be given together")
    secret = args.secret_file
    if (directory := LocalDirectory.of(url or _url_of(args))) is not None:
        return {"secret": secret or directory.secret_file, "tls": files if all(files) else None}
    return completed(
        getattr(args, "url", None) or DEFAULT_URL, secret=secret, tls=files if all(files) else None
    )


def _url_of(args: argparse.Namespace) -> str:
    return getattr(args, "url", DEFAULT_URL) or default_url()


def dialer_of(
    args: argparse.Namespace, timeout: float | None = None, cluster: str | None = None, url: str | None = None
) -> Dialer:
    """Return a `Dialer` for a command's options. `timeout`, `cluster` and `url` override the options of those names.

    For a ``local:`` address, also make sure that its member runs until the program ends.
    """
    from coterie._cluster.connect.client_sync import connect  # `coterie --help` needs no client
    from coterie._cluster.member.dialer import Dialer

    dialer = Dialer(timeout or args.timeout, args.cluster if cluster is None else cluster, **trust(args, url))
    if (directory := LocalDirectory.of(url or _url_of(args))) is None:
        return dialer
    if dialer.cluster == variable("CLUSTER"):  # `connect` does not read the variable for this address either
        dialer = dialer._replace(cluster="coterie")
    require_store(directory.url)
    args.hosting_client = connect(directory.url, **dialer._asdict())
    # The dialer's clients do not wait for a member that is starting. The command itself reports an outage.
    with contextlib.suppress(AuthError, UnavailableError):
        args.hosting_client.status()
    return dialer


def require_store(url: str) -> None:
    """Refuse a ``local:`` address without a store. Connecting would create one, and a mistyped path would look empty."""
    if (directory := LocalDirectory.of(url)) is not None and not directory.has_store():
        raise ConfigError(
            f"there is no store in {directory.path}: check the path, or create a store with `coterie put`"
        )


def positive(text: str, unit: str = "seconds") -> float:
    """Return a positive number, for an option."""
    try:
        value = float(text)
    except ValueError:
        value = 0.0
    # The negated comparison also refuses NaN.
    if not 0 < value < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number of {unit}")
    return value


def seconds_or_none(text: str) -> float | None:
    """Return a positive number, or None for the word none, for an option."""
    try:
        return None if text.lower() == "none" else positive(text)
    except argparse.ArgumentTypeError:
        message = f"{text!r} is neither a positive number of seconds nor none"
        raise argparse.ArgumentTypeError(message) from None


def whole_number(text: str) -> int:
    """Return a positive whole number, for an option."""
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 1 << 64):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive whole number")
    return int(text)


def peers_of(text: str) -> dict[str, str]:
    """Return names and addresses from the value of `--peers`."""
    peers = [peer.partition("=") for peer in comma_separated([text])]
    for name, separator, _ in peers:
        if not separator:
            raise ConfigError(f"--peers has {name!r}, which is not name=host:port")
    return {name: address for name, _, address in peers}


def comma_separated(texts: list[str]) -> list[str]:
    """Return the items in the values of an option that takes lists such as ``a,b``."""
    return [item.strip() for text in texts for item in text.split(",") if item.strip()]


def with_variables(message: str, args: argparse.Namespace) -> str:
    """Rewrite an error message about the secret so that it names the environment variables that commands read."""
    path = variable("SECRET_FILE")
    if path and getattr(args, "secret_file", None) in (None, path):
        message = re.sub(r"^secret: ", "COTERIE_SECRET_FILE: ", message)
    advice = "give that one in COTERIE_SECRET, COTERIE_SECRET_FILE or --secret-file"
    return _PYTHON_ADVICE.sub(advice, message)


def counted(number: int, noun: str, plural: str = "") -> str:
    """Return a number with its noun."""
    return f"{number:,} {noun if number == 1 else plural or f'{noun}s'}"


def complain(args: argparse.Namespace, message: str) -> None:
    """Print a warning or an error on standard error, after the command's name."""
    print(f"coterie {args.command}: {message}", file=sys.stderr, flush=True)


def log_to_stderr() -> None:
    """Send log records to standard error. Drop a record if standard error is a pipe that stays full for a second."""
    form = "%(asctime)s %(levelname)s %(name)s: %(message)s"
    logging.basicConfig(level=logging.INFO, format=form, handlers=[console.log_handler()])
