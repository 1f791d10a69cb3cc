"""A member's report on its own health, for `coterie doctor`, `coterie logs` and the metrics."""

from __future__ import annotations

import json
import time
from typing import Any, NamedTuple

from coterie._cluster.client.rules import NO_RECORDS, NO_REPORT
from coterie._coterie import ClientCore
from coterie.exceptions import AuthError, RequestError

#: The fields are listed in `src/cluster/node/driver/report.rs`. `report` adds ``ahead``: the seconds by which the member's
#: clock is ahead of this machine's, as far as that is certain.
Report = dict[str, Any]

#: The prefix of the keys and of the lock of `coterie archive`.
ARCHIVE = "coterie/archive/"


class ArchiveState(NamedTuple):
    """The state that `coterie archive` has stored in the cluster."""

    location: str
    runs: bool
    #: The changes that the archive lacks, in words; empty if there are none.
    gap: str


class StoreStatus(NamedTuple):
    """The state of the store, which a majority has confirmed. `ClientCore.store_status` returns these fields."""

    revision: int
    compacted: int
    keys: int
    leases: int
    size: int
    alarm: bool
    digest: int


def report(core: ClientCore, timeout: float, first_record: int = NO_RECORDS) -> Report | None:
    """Return the report of the member to which a client is connected; None if its release has none."""
    asked = time.time()
    try:
        fields: Report = json.loads(core.report(first_record, timeout))
    except RequestError as error:
        if NO_REPORT in str(error):
            return None
        raise
    # The member has read its clock at some time between the question and the answer.
    fields["ahead"] = fields["time"] - min(max(fields["time"], asked), time.time())
    return fields


def is_full(size: int, quota: int | None, *, alarm: bool) -> bool:
    """Return whether a store refuses new data. After a restore or with a lower quota, only the next write raises the alarm."""
    return alarm or (quota is not None and size >= quota)


def archive_state(core: ClientCore, timeout: float) -> ArchiveState | None:
    """Return the state of the cluster's archive; None if there is none, or if this client may not know."""

    def under(prefix: str) -> dict[str, str]:
        entries = core.range(prefix, None, True, 0, False, False, False, None, timeout)[0]
        return {
            key[len(prefix) :].decode(errors="replace"): value.decode(errors="replace")
            for key, value, *_ in entries
        }

    try:
        noted = under(ARCHIVE)
    except AuthError:
        return None
    if "place" not in noted:
        return None
    # The archiving process holds a lock, whose keys are in the store's namespace for queues.
    return ArchiveState(noted["place"], bool(under(f"\0queue/lock/{ARCHIVE}")), noted.get("gap", ""))
