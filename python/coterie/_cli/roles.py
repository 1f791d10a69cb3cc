"""`coterie roles`: shows and changes the permissions of users."""

from __future__ import annotations

import argparse
import contextlib
import json

from coterie import _coterie
from coterie._cli._shared import DEFAULT_URL, Parser, default_url, dialer_of, positive, trust
from coterie._cluster.client.rules import user_name
from coterie._cluster.connect.client_sync import Client
from coterie._cluster.member.reports import report
from coterie.exceptions import AuthError, ConfigError

# Each action, and the number of names that it takes.
_ACTIONS = {"list": 0, "grant": 1, "revoke": 1, "enable": 0, "disable": 0, "secret": 1, "whoami": 0}
# The permissions that apply to prefixes.
_RIGHTS = ("read", "write", "lock")
_OFF = "off: named secrets are refused, and other clients may do everything, until `coterie roles enable`"

_HELP = """
Shows and changes the permissions of users. A user is the name in a client's certificate or named secret.
Roles never restrict members, or clients that have a member's certificate or the cluster's own secret.

Actions:
- list: Prints the rules.
- grant, revoke: Add or remove permissions. Without options, revoke removes all of them.
- enable, disable: Turn all rules on or off.
- secret: Prints a named secret. It is derived from the cluster's secret and the name, so members store
  nothing about it. Members refuse it while roles are off.
- whoami: Prints how the members identify this client.

Rules:
- Deleting a prefix needs one granted prefix that covers all of it. compare_and_swap needs read and write. A
  transaction is refused if any step in either branch is forbidden.
- A range, count or watch is refused if the user may read none of its keys. If the readable part of a watched
  prefix changes, the watch ends with CompactedError, and the client must read the keys again. A mirror does
  that automatically.
- Only the user who created a lease can attach keys to it, renew it or end it. A user who loses the permission
  for a held lock keeps the lock until releasing it.
- Every client may read the status, list the members and run `coterie doctor`. Backups, archives, logs,
  compact and disarm need administer.
- A member that has just started may have outdated rules. Until it reaches a majority, restricted users get no
  keys or logs from it, and their calls time out with UnavailableError. Use the members' own credentials to
  read its logs.
- A cluster holds about 20,000 rules. Deleting all keys does not delete them. A cluster with neither a secret
  nor TLS cannot tell clients apart, and memory: restricts nobody.

Certificates:
- A certificate counts as a member's if its common name is the name of a current member, or the common name in
  a current member's certificate. While roles are enabled, a new member needs a certificate with its own name,
  or the certificate that all members share.
- A client with a certificate of its own is identified by that certificate, even if it also has a named
  secret.
- A certificate without a common name has no user name. It counts as a member's only if its subject and
  alternative names match a member's certificate. To tell such clients apart, give the members a secret as
  well, and give each client a named secret.
- If the members' certificates have no name, roles restrict no client whose certificate has none, so replace the
  members' certificates first. The user '' then stands for all clients without a name.
- A removed member's certificate becomes an ordinary user's, unless another member shares it. While roles are
  enabled, its open connections are closed.
- A member that has just started or has no leader may have missed a removal. Until it catches up, it gives
  clients with another member's certificate only its status and health.
"""


def declare_roles(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.usage = (
        "%(prog)s [URL] {list | grant NAME | revoke NAME | enable | disable | secret NAME | whoami} [options]"
    )
    command.describe(_HELP)
    command.add_argument(
        "words",
        nargs="*",
        metavar="[URL] ACTION [NAME]",
        help=f"the default URL is $COTERIE_URL or {DEFAULT_URL}, and the default action is list",
    )
    command.add_argument("--url", help="the address, as an option")
    command.add_argument(
        "--read",
        action="append",
        metavar="PREFIX",
        help="keys to read and watch; '' matches all; may be repeated",
    )
    command.add_argument(
        "--write",
        action="append",
        metavar="PREFIX",
        help="keys to set and delete; '' matches all; may be repeated",
    )
    command.add_argument(
        "--lock",
        action="append",
        metavar="PREFIX",
        help="names of locks, semaphores and elections; '' matches all; may be repeated",
    )
    command.add_argument("--administer", action="store_true", default=None, help="allow everything")
    command.add_cluster_name()
    command.add_argument("--json", action="store_true", help="print the permissions as JSON")
    command.add_argument(
        "--timeout",
        type=positive,
        default=5.0,
        help="seconds to wait for each request; COTERIE_TIMEOUT is ignored (default %(default)s)",
    )
    command.add_trust()


def run_roles(args: argparse.Namespace) -> None:
    """Change the roles if asked to, and print them."""
    # Find the URL by its "://". It is optional and comes before the action, so argparse cannot find it by position.
    url = args.url or next((word for word in args.words if "://" in word), default_url())
    action, *names = [word for word in args.words if word != url] or ["list"]
    if _ACTIONS.get(action) != len(names):
        forms = ", ".join(name + " NAME" * count for name, count in _ACTIONS.items())
        raise ConfigError(f"{' '.join([action, *names])!r} is none of: {forms}. A URL begins with coterie://")
    rights = {right: getattr(args, right) for right in (*_RIGHTS, "administer")}
    if any(rights.values()) and action not in ("grant", "revoke"):
        raise ConfigError("--read, --write, --lock and --administer are for grant and revoke")
    if action == "secret":
        if not user_name(names[0]).strip() or args.json:
            raise ConfigError("a named secret needs a name, and is printed as it is")
        # A user's secret is derived from the cluster's secret, so there is no need to contact a member.
        print(_coterie.named_secret(names[0], args.cluster, trust(args)["secret"]))
        return
    core = dialer_of(args).open(url)
    with Client(url, core, args.timeout) as client:
        if action == "whoami":
            _show_caller(core, args)
            return
        if action != "list":
            getattr(client.roles, action)(*names, **rights if names else {})
        # An administrator with a named secret is refused as soon as roles are off.
        with contextlib.suppress(*[AuthError] if action == "disable" else []):
            _show(client, as_json=args.json)


def _show_caller(core: _coterie.ClientCore, args: argparse.Namespace) -> None:
    fields = report(core, args.timeout)
    name = fields["caller"]
    is_trusted = fields["caller_is_trusted"]
    if args.json:
        print(json.dumps({"user": name, "is_trusted": is_trusted}))
        return
    caller = f"the client {name!r}" if name else "a client without a name"
    trusted = "which authenticates as members do: roles never limit it"
    print(f"{caller}, {trusted if is_trusted else 'to which roles apply'}")


def _show(client: Client, *, as_json: bool) -> None:
    is_on = client.roles.is_enabled()
    users = client.roles.rights()
    prefixes = {
        user: {
            right: [each.decode(errors="surrogateescape") for each in getattr(rights, right)]
            for right in _RIGHTS
        }
        for user, rights in users.items()
    }
    if as_json:
        fields = {user: {**prefixes[user], "administer": rights.administer} for user, rights in users.items()}
        print(json.dumps({"enabled": is_on, "users": fields}))
        return
    state = "on" if is_on else _OFF
    print(f"roles are {state}")
    for user, rights in users.items():
        parts = [f"{right} {' '.join(map(repr, some))}" for right, some in prefixes[user].items() if some]
        if rights.administer:
            parts.insert(0, "administer")
        print(f"{user or 'clients without a name'}: {', '.join(parts)}")
