"""`coterie doctor`: prints what is wrong with a cluster."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

from coterie._cli._shared import add_cluster, add_trust, positive, trust
from coterie._cluster.operations import doctor
from coterie.exceptions import ConfigError


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Asks all members, also when no majority runs, and prints what is wrong, each with a command to type: the cause "
        "comes first. The exit status is 0 if nothing is wrong, and else 1."
    )
    add_cluster(command, timeout=1.0)
    command.add_argument(
        "--data-dir",
        action="append",
        default=[],
        help="data folder of a member on this machine that does not run; may be given several times",
    )
    command.add_argument(
        "--upgrade-time",
        type=positive,
        default=doctor.UPGRADE_TIME,
        help="seconds for which members may run different releases (default %(default)s)",
    )
    add_trust(command)


def run(args: argparse.Namespace) -> int:
    """Print what is wrong with a cluster, and what to do."""
    for data_dir in args.data_dir:
        if not Path(data_dir, "member.json").is_file():
            raise ConfigError(f"--data-dir is {data_dir!r}, which is no folder of a member")
    findings, summary = doctor.examine(
        args.url, args.timeout, args.cluster, trust(args), args.data_dir, args.upgrade_time
    )
    if args.json:
        print(
            json.dumps(
                {"healthy": not findings, "findings": [each._asdict() for each in findings], **summary}
            )
        )
    elif not findings:
        print(
            f"healthy: the leader is {summary['leader']}, and all members answer: {', '.join(summary['members'])}"
        )
    for number, finding in enumerate(() if args.json else findings, 1):
        print(f"{number}. {finding.text}.\n     {finding.command}")
    if summary["other_addresses"] and not args.json:
        print(
            f"The URL also names {', '.join(summary['other_addresses'])}, where no member of this cluster answers."
        )
    if summary["unchecked_disks"] and not args.json:
        print(
            f"Not checked: the disks, clocks and connections of {', '.join(summary['unchecked_disks'])}, which use an earlier format."
        )
    return 1 if findings else 0
