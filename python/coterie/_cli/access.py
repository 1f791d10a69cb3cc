"""`coterie roles` and `coterie audit`."""

from __future__ import annotations

import argparse
import json
import os
import sys
from typing import Any

from coterie import _coterie
from coterie._cli.command import DEFAULT_URL, add_trust, positive, trust
from coterie._cluster.client.rules import user_name
from coterie._cluster.connect.synchronous import Client
from coterie._cluster.connect.urls import open_core
from coterie._cluster.member.reports import report
from coterie.exceptions import ConfigError

# With the number of names that each takes.
_ACTIONS = {"list": 0, "grant": 1, "revoke": 1, "enable": 0, "disable": 0, "secret": 1, "whoami": 0}
_RIGHTS = {
    "read": "keys to read and watch",
    "write": "keys to set and delete",
    "lock": "names of locks, semaphores and elections",
}


def add(commands: Any) -> None:
    """Add the commands to the argument parser of `coterie`."""
    roles = commands.add_parser(
        "roles",
        help="say who may read, write, lock and administer",
        usage="%(prog)s [URL] {list | grant NAME | revoke NAME | enable | disable | secret NAME | whoami} [options]",
        description="A user is the name in a client's certificate or in its named secret, which `secret NAME` prints. `grant` adds "
        "rights, `revoke` takes them back (without options: all), and `enable` puts them in force. Members, and clients with a "
        "member's certificate or with the cluster's own secret, may always do everything.",
    )
    roles.add_argument(
        "words", nargs="*", metavar="[URL] ACTION [NAME]", help=f"by default {DEFAULT_URL}, and list"
    )
    for right, what in _RIGHTS.items():
        told = f"{what}; '' stands for all; may be given several times"
        roles.add_argument(f"--{right}", action="append", metavar="PREFIX", help=told)
    roles.add_argument("--administer", action="store_true", default=None, help="everything")
    roles.add_argument("--cluster", default="coterie", help="the cluster's name (default %(default)s)")
    roles.add_argument("--json", action="store_true", help="print the rights as JSON")
    roles.add_argument("--timeout", type=positive, default=5.0, help="seconds (default %(default)s)")
    add_trust(roles)
    roles.set_defaults(run=run_roles)

    audit = commands.add_parser(
        "audit",
        help="check the files that members write with --audit",
        description="Finds changed, missing, added and reordered lines and, by comparing the files of several members, a cut end. "
        "The exit status is 1 then.",
    )
    audit.add_argument("action", choices=["verify"])
    audit.add_argument("files", nargs="+", metavar="FILE", help="audit files of one cluster")
    audit.set_defaults(run=run_audit)


def run_roles(chosen: argparse.Namespace) -> int:
    """Run `coterie roles`: change the roles if asked to, and print them."""
    # The URL is optional and comes before the action, which argparse cannot tell apart by position.
    url = next((word for word in chosen.words if "://" in word), DEFAULT_URL)
    action, *names = [word for word in chosen.words if word != url] or ["list"]
    if _ACTIONS.get(action) != len(names):
        forms = ", ".join(name + " NAME" * count for name, count in _ACTIONS.items())
        raise ConfigError(f"{' '.join([action, *names])!r} is none of: {forms}. A URL begins with coterie://")
    rights = {right: getattr(chosen, right) for right in (*_RIGHTS, "administer")}
    if any(rights.values()) and action not in ("grant", "revoke"):
        raise ConfigError("--read, --write, --lock and --administer are for grant and revoke")
    if action == "secret":
        if not user_name(names[0]).strip() or chosen.json:
            raise ConfigError("a named secret needs a name, and is printed as it is")
        # Named secrets are derived from the cluster's own, so no member is asked.
        print(_coterie.named_secret(names[0], chosen.cluster, chosen.secret_file))
        return 0
    core = open_core(url, chosen.timeout, None, chosen.cluster, **trust(chosen), waits=False)
    with Client(url, core, chosen.timeout) as client:
        if action == "whoami":
            _show_caller(core, chosen)
            return 0
        if action != "list":
            getattr(client.roles, action)(*names, **rights if names else {})
        _show(client, as_json=chosen.json)
    return 0


def _show_caller(core: _coterie.ClientCore, chosen: argparse.Namespace) -> None:
    told = report(core, chosen.timeout)
    if told is None:
        raise ConfigError("the member runs a release, or with a --format-version, that has no roles")
    name, is_trusted = told["caller"], told["caller_is_trusted"]
    if chosen.json:
        print(json.dumps({"user": name, "is_trusted": is_trusted}))
        return
    who = f"the client {name!r}" if name else "a client without a name"
    if is_trusted:
        print(f"{who}, which authenticates as members do: roles never limit it")
    else:
        print(f"{who}, to which roles apply")


def _show(client: Client, *, as_json: bool) -> None:
    is_on = client.roles.is_enabled()
    users: dict[str, dict[str, Any]] = {
        user: {right: [os.fsdecode(each) for each in getattr(rights, right)] for right in _RIGHTS}
        | {"administer": rights.administer}
        for user, rights in client.roles.rights().items()
    }
    if as_json:
        print(json.dumps({"enabled": is_on, "users": users}))
        return
    if is_on:
        print("roles are on")
    else:
        print("roles are off: all clients may do everything until `coterie roles enable`")
    for user, rights in users.items():
        parts = [f"{right} {' '.join(map(repr, rights[right]))}" for right in _RIGHTS if rights[right]]
        print(
            f"{user or 'clients without a name'}: {', '.join(['administer'] * rights['administer'] + parts)}"
        )


def run_audit(chosen: argparse.Namespace) -> int:
    """Run `coterie audit verify`."""
    from coterie._cluster.operations.audit import verify  # noqa: PLC0415 - other commands do without

    verdict = verify(chosen.files)
    for problem in verdict.problems:
        print(f"coterie audit: {problem}", file=sys.stderr)
    for note in verdict.notes:
        print(f"note: {note}")
    print("the trail is not intact" if verdict.problems else f"intact: {verdict.summary}")
    return 1 if verdict.problems else 0
