"""`coterie member`, `coterie status`, `coterie doctor`, `coterie logs` and `coterie certs`."""

from __future__ import annotations

import argparse
import contextlib
import importlib
import inspect
import json
import logging
import math
import re
import signal
import sys
import time
from pathlib import Path
from typing import Any

from coterie._cluster.client.arguments import folder
from coterie._cluster.member.member import Member
from coterie.exceptions import ConfigError, CoterieError

# Seconds between the main thread's checks whether the member has failed.
_LOOK = 0.1
DEFAULT_URL = "coterie://127.0.0.1:7433"
#: The levels of log records, the least urgent first.
LEVELS = ("debug", "info", "warning", "error")


def add(commands: Any) -> None:
    """Add the commands to the argument parser of `coterie`."""
    member = commands.add_parser(
        "member", help="run one member of a cluster", description="Runs one member until SIGTERM or Ctrl-C."
    )
    member.add_argument("name", help="the member's name, unique in the cluster")
    add_settings(
        member, Member.__module__, "Member", without=("name", "client_listen", "timeout", "secret", "tls")
    )
    add_trust(member)
    member.add_argument("--metrics", metavar="HOST:PORT", help="serve /metrics for Prometheus, and /health")
    member.add_argument("--from-parent", action="store_true", help=argparse.SUPPRESS)
    member.set_defaults(run=run_member)

    status = commands.add_parser("status", help="show the members and the leader")
    _add_cluster(status, timeout=5.0)
    status.add_argument(
        "--check",
        action="store_true",
        help="exit with status 1 if a member or a majority does not answer",
    )
    add_trust(status)
    status.set_defaults(run=run_status)

    doctor = commands.add_parser(
        "doctor",
        help="say what is wrong with a cluster, and what to do",
        description="Asks all members, also when no majority runs, and prints what is wrong, each with a command to type: the cause "
        "comes first. The exit status is 0 if nothing is wrong, and else 1.",
    )
    _add_cluster(doctor, timeout=1.0)
    doctor.add_argument(
        "--data-dir",
        action="append",
        default=[],
        help="data folder of a member on this machine that does not run; may be given several times",
    )
    doctor.add_argument(
        "--upgrade-time",
        type=positive,
        default=3600.0,
        help="seconds for which members may run different releases (default %(default)s)",
    )
    add_trust(doctor)
    doctor.set_defaults(run=run_doctor)

    logs = commands.add_parser(
        "logs",
        help="show the last records of all members",
        description="Prints the records that the members have kept since their start, merged by time: the last 1,000 of each level. "
        "It needs no majority, and says which members do not answer.",
    )
    _add_cluster(logs, timeout=2.0)
    logs.add_argument("--since", metavar="SPAN|TIME", help="90s, 10m, 2h, 1d; or 23:59, 2020-12-31T23:59")
    logs.add_argument(
        "--level",
        type=str.lower,
        choices=LEVELS,
        default="info",
        help="the least level; debug adds the connections of clients (default %(default)s)",
    )
    logs.add_argument("--grep", metavar="PATTERN", help="a regular expression to look for in 'member: text'")
    logs.add_argument(
        "--count", action="store_true", help="print how many records each member has of each level"
    )
    logs.add_argument("-f", "--follow", action="store_true", help="go on printing new records until Ctrl-C")
    add_trust(logs)
    logs.set_defaults(run=run_logs)

    certs = commands.add_parser(
        "certs",
        help="create certificates for tests",
        description="Creates a certificate and a key for each name, signed by the certificate authority in the folder. The "
        "authority is created if the folder has none. Members and clients may share a certificate, but separate ones are safer.",
    )
    certs.add_argument("folder", help="folder for the certificates; keep authority-key.pem secret")
    certs.add_argument(
        "names",
        nargs="+",
        metavar="NAME[=HOST,HOST]",
        help="names of members and of users, each member with its hosts: name=host,address (default localhost,127.0.0.1,::1)",
    )
    certs.set_defaults(run=run_certs)


def _add_cluster(command: argparse.ArgumentParser, *, timeout: float) -> None:
    """Add what `status`, `doctor` and `logs` have in common: the cluster to ask, how long to wait, and JSON."""
    command.add_argument(
        "url",
        nargs="?",
        default=DEFAULT_URL,
        help="the address of any members: coterie://host:port,… (default %(default)s)",
    )
    command.add_argument("--cluster", default="coterie", help="the cluster's name (default %(default)s)")
    told = "seconds that each member has to answer (default %(default)s)"
    command.add_argument("--timeout", type=positive, default=timeout, help=told)
    command.add_argument("--json", action="store_true", help="print JSON")


def add_settings(command: argparse.ArgumentParser, module: str, of: str, *, without: tuple[str, ...]) -> None:
    """Add an option for each setting of a class, with the setting's type, default and documentation."""
    described = getattr(importlib.import_module(module), of)
    # Annotations are text here, because they are not evaluated.
    types = {"float": positive, "float | None": _seconds, "int": whole_number, "int | None": whole_number}
    # In numpydoc, a parameter is a line "name : type", and indented lines of text.
    # Python 3.13 removes the common indentation of docstrings by itself, and earlier versions do not.
    rows = re.findall(r"^(\w+) : .*\n((?: {4}.*\n)+)", f"{inspect.getdoc(described)}\n", re.MULTILINE)
    first_sentences = {name: re.split(r"\.\s", text.replace("``", ""))[0] for name, text in rows}
    for name, parameter in inspect.signature(described).parameters.items():
        if name in without:
            continue
        kind, default = parameter.annotation, parameter.default
        told = re.sub(r"`(\w+)`", _option, " ".join(first_sentences.get(name, "").split()))
        told = told if told[1:2].isupper() else told[:1].lower() + told[1:]  # PEM stays PEM
        options: dict[str, Any] = {"type": types.get(kind), "choices": re.findall(r"'(\w+)'", kind) or None}
        if kind == "bool":
            options = {"action": "store_true"}
        elif kind.startswith("Mapping"):
            options["metavar"] = "NAME=HOST:PORT,…"
        elif default is parameter.empty:
            told += " (required)"
        elif default is not None:
            options["default"], told = default, f"{told} (default %(default)s)"
        command.add_argument(_option(name), help=told, **options)


def _option(name: str | re.Match[str]) -> str:
    return "--" + (name if isinstance(name, str) else name[1]).replace("_", "-")


def add_trust(parser: argparse.ArgumentParser) -> None:
    """Add the options for authentication: secret and certificates."""
    parser.add_argument("--secret-file", help="file with the secret that members and clients share")
    parser.add_argument("--tls-certificate", help="PEM file; with --tls-key and --tls-authority")
    parser.add_argument("--tls-key", help="PEM file")
    parser.add_argument("--tls-authority", help="PEM file of the authority that signed all certificates")


def trust(chosen: argparse.Namespace) -> dict[str, Any]:
    """Return the values of the options of `add_trust`, as keyword arguments of `connect` and `Member`."""
    files = (chosen.tls_certificate, chosen.tls_key, chosen.tls_authority)
    if any(files) and not all(files):
        raise ConfigError("--tls-certificate, --tls-key and --tls-authority must be given together")
    return {"secret": chosen.secret_file, "tls": files if all(files) else None}


def run_member(chosen: argparse.Namespace) -> int:
    """Run `coterie member`: one member, until SIGTERM, Ctrl-C or a failure."""
    if chosen.from_parent:
        return _serve_parent(chosen.name)
    if chosen.data_dir is None:
        raise ConfigError("--data-dir is missing: name a folder for the data of this member")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    settings: dict[str, Any] = {
        name: value for name, value in vars(chosen).items() if name in inspect.signature(Member).parameters
    }
    settings["peers"] = peers_of(chosen.peers or "")
    with Member(**settings, **trust(chosen)) as member, contextlib.ExitStack() as stack:
        if chosen.metrics is not None:
            from coterie import metrics  # noqa: PLC0415 - other commands do without

            stack.enter_context(metrics.serve(chosen.metrics, member))
        # The handler only sets a flag, so that the member is closed in order by the `with` statement. Setting an
        # `Event` would wait for the lock that the handler's own thread may hold.
        signals: list[int] = []
        signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
        with contextlib.suppress(KeyboardInterrupt):
            print(f"{member.name} listens on {member.address}", flush=True)
            while not signals:
                member._raise_if_failed()
                time.sleep(_LOOK)
    return 0


def positive(text: str, unit: str = "seconds") -> float:
    """Return a positive number, for an option."""
    try:
        value = float(text)
    except ValueError:
        value = 0.0
    # Written this way round, it also refuses NaN.
    if not 0 < value < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number of {unit}")
    return value


def _seconds(text: str) -> float | None:
    try:
        return None if text.lower() == "none" else positive(text)
    except argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is neither a positive number of seconds nor none"
        ) from None


def whole_number(text: str) -> int:
    """Return a positive whole number, for an option."""
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 1 << 64):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive whole number")
    return int(text)


def peers_of(text: str) -> dict[str, str]:
    """Return names and addresses from the value of `--peers`."""
    return dict(_pair(peer.strip()) for peer in text.split(",") if peer.strip())


def _pair(peer: str) -> tuple[str, str]:
    name, separator, address = peer.partition("=")
    if not separator:
        raise ConfigError(f"--peers has {peer!r}, which is not name=host:port")
    return name, address


def _serve_parent(name: str) -> int:
    """Run the member of a `Cluster` in this child process.

    The first line of the standard input has the settings as JSON, each further line a command. The member is
    closed when the input ends.
    """
    # Only the parent process reacts to Ctrl-C.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    settings = json.loads(sys.stdin.readline(), object_hook=_with_bytes)
    try:
        member = Member(name, **settings)
    except Exception as error:  # noqa: BLE001 - the parent process raises it
        # The parent reads only after a command, and would find a closed pipe instead of this error.
        sys.stdin.readline()
        print(json.dumps({"error": type(error).__name__, "complaint": str(error)}), flush=True)
        return 1
    with member:
        for line in sys.stdin:
            print(json.dumps(_run_command(member, line.split())), flush=True)
    return 0


def _with_bytes(found: dict[str, Any]) -> Any:
    return bytes.fromhex(found["$bytes"]) if "$bytes" in found else found


def _run_command(member: Member, words: list[str]) -> dict[str, Any]:
    try:
        match words:
            case ["partition", name]:
                member._member.partition(name)
            case ["heal"]:
                member._member.heal()
            case _:
                pass  # "status": the answer below is all it needs
        member._raise_if_failed()
        return member._member.status()
    except CoterieError as error:
        return {"error": type(error).__name__, "complaint": str(error)}


def run_status(chosen: argparse.Namespace) -> int:
    """Run `coterie status`: print a table or JSON."""
    from coterie._cli import status  # noqa: PLC0415 - see above

    complaints = status.show(chosen, trust(chosen))
    if not (chosen.check and complaints):
        return 0
    print(f"coterie status: {'; '.join(complaints)}", file=sys.stderr)
    return 1


def run_doctor(chosen: argparse.Namespace) -> int:
    """Run `coterie doctor`: print what is wrong with a cluster, and what to do."""
    from coterie._cluster.operations import doctor  # noqa: PLC0415 - see above

    for data_dir in chosen.data_dir:
        if not Path(data_dir, "member.json").is_file():
            raise ConfigError(f"--data-dir is {data_dir!r}, which is no folder of a member")
    found, summary = doctor.examine(
        chosen.url, chosen.timeout, chosen.cluster, trust(chosen), chosen.data_dir, chosen.upgrade_time
    )
    if chosen.json:
        print(json.dumps({"healthy": not found, "findings": [each._asdict() for each in found], **summary}))
    elif not found:
        print(
            f"healthy: the leader is {summary['leader']}, and all members answer: {', '.join(summary['members'])}"
        )
    for number, finding in enumerate(() if chosen.json else found, 1):
        print(f"{number}. {finding.text}.\n     {finding.command}")
    if summary["other_addresses"] and not chosen.json:
        print(
            f"The URL also names {', '.join(summary['other_addresses'])}, where no member of this cluster answers."
        )
    if summary["unchecked_disks"] and not chosen.json:
        print(
            f"Not checked: the disks, clocks and connections of {', '.join(summary['unchecked_disks'])}, which use an earlier format."
        )
    return 1 if found else 0


def run_logs(chosen: argparse.Namespace) -> int:
    """Run `coterie logs`: print the last records of all members."""
    from coterie._cli import logs  # noqa: PLC0415 - see above

    logs.show(chosen, trust(chosen))
    return 0


def run_certs(chosen: argparse.Namespace) -> int:
    """Run `coterie certs`: create certificates, and print the options that pass them to a member."""
    from coterie._cluster.operations.certificates import HERE, issue  # noqa: PLC0415 - see above

    place = Path(folder("folder", chosen.folder))
    for each in chosen.names:
        name, _, listed = each.partition("=")
        hosts = tuple(listed.split(",")) if listed else HERE
        certificate, key, authority = issue(place, name, hosts)
        print(f"{name}, at {', '.join(hosts)}:")
        print(f"  --tls-certificate {certificate} --tls-key {key} --tls-authority {authority}")
    return 0
