"""`coterie accept-loss`: discards the damaged end of a member's write-ahead log."""

from __future__ import annotations

import argparse
import shlex

from coterie import _coterie


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Cuts a member's journal off at the damage; all later writes of the member are lost. Use this only if no "
        "majority of the members is intact. Otherwise remove the member and add it again with an empty folder: then nothing is lost."
    )
    command.add_argument("data_dir", help="the data folder of a stopped member")


def run(args: argparse.Namespace) -> int:
    """Truncate a damaged write-ahead log, and print where it ends now."""
    lost = _coterie.accept_loss(args.data_dir)
    if lost is None:
        print("the journal is not damaged; nothing was changed")
        return 0
    path, offset = lost
    where = f"before {path}" if offset == 0 else f"at byte {offset} of {path}"
    print(f"the journal was cut off {where}; all later writes of this member are lost")
    print(
        "If another member's folder is intact, it may be the only one with these writes, and a leader without them overwrites "
        "it. Before you start any member, save it: `coterie backup FOLDER FILE --accept-loss`. Restoring that file loses least."
    )
    print("Restart all clients: their watches and local copies may have the lost writes.")
    print(
        "Unless another member has them, the cluster issues their revisions and fencing tokens again. To go on with greater tokens, "
        f"do not start the members, but make a new cluster: `coterie backup {shlex.quote(args.data_dir)} FILE`, then `coterie "
        "restore FILE …`. Otherwise reset the greatest token that each protected resource has stored.\n"
        "An archive may still have the lost writes, which `coterie restore PLACE` brings back. Either way, archive to a new place."
    )
    return 0
