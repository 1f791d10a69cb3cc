"""Write members' directories with any release: `old_directories.py cluster|full DIRECTORY [FORMAT]`."""

import contextlib
import json
import os
import sys
from pathlib import Path

import coterie

kind = sys.argv[1]
directory = Path(sys.argv[2])
# A member dials the addresses that it has stored. Nothing listens on port 0, so a test never reaches another program.
settings = {"advertise": "127.0.0.1:0", "segment_bytes": 1 << 16, "timeout": 60}
if sys.argv[3:]:
    settings["format_version"] = int(sys.argv[3])
has_rate_limits = settings.get("format_version", 0) >= 10
has_scheduler = settings.get("format_version", 0) >= 11
NINETY_YEARS = 90 * 365 * 86400

if kind == "cluster":
    # Three members with a snapshot, a log after it, and a lock that is held.
    cluster = coterie.Cluster(3, directory, snapshot_entries=100, **settings)
    client = cluster.connect(timeout=60)
    for number in range(250):
        client.kv[f"key/{number % 200}"] = str(number)
        if number == 0 and has_rate_limits:
            client.rate_limit("logins", 5, per=NINETY_YEARS).try_acquire("ann", 2)
    del client.kv["key/0"]
    if has_scheduler:
        from coterie.tasks import Tasks

        # The log ends with commands that take jobs, charge a rate limit, and finish jobs. The line has one job left.
        tasks = Tasks("shop", client, result_ttl=NINETY_YEARS)
        call = tasks.task(abs, concurrency=1, rate=2, per=NINETY_YEARS)
        jobs = call.options(line="ann").enqueue_many([(-1,), (-2,), (-3,)])
        tasks.work(burst=True, fork=True)
        client.kv["jobs"] = " ".join(job.id for job in jobs)
    if has_rate_limits:
        client.rate_limit("logins", 5, per=NINETY_YEARS).try_acquire("ann")
    lock = client.lock("door", ttl=3600)
    lock.acquire()
    (directory / "token").write_text(str(lock.token))
    (directory / "addresses.json").unlink()
else:
    # One member whose log has writes that its quota has refused.
    client = coterie.Member("a", listen="127.0.0.1:0", data_dir=directory / "a", quota=50_000, **settings)
    client.kv["key/balance"] = "100"
    for number in range(10):
        with contextlib.suppress(coterie.QuotaError):
            client.kv[f"key/{number}"] = "x" * 10_000
    with contextlib.suppress(coterie.QuotaError):
        client.kv["key/balance"] = "refused"

contents = {it.key.decode(): [it.value.decode(), it.mod_revision] for it in client.kv.range("key/")}
(directory / "contents.json").write_text(json.dumps(contents))
os._exit(0)  # closing the client would release the lock
