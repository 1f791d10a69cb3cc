"""A user's program: a member with clients in its process, or clients alone. It ends with its standard input.

The first line of the input has the settings as JSON. Each other line is a request, which is answered by a
line.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
import time
from pathlib import Path
from typing import Any, NoReturn

import coterie
from coterie._cluster.member.member import runtime_of
from coterie.exceptions import CoterieError
from records import Records
from workload import Clients, Plan, watch

# The exit status of a process that ended because its member failed.
FAILED = 9
# Seconds between two checks that the member still runs.
LOOK = 0.05


def main() -> None:
    settings = json.loads(sys.stdin.readline())
    try:
        client = start(settings)
    except CoterieError as error:
        fail(settings, error)
    clients = None
    if settings["clients"]:
        records = Records(Path(settings["records"]))
        clients = Clients(
            client, records, settings["life"], settings["clients"], settings["seed"], Plan(**settings["plan"])
        )
        if settings["watches"]:
            watch(client, records, settings["life"])
    say({"up": True})
    for line in sys.stdin:
        say(obey(client, clients, line.split()))
        if line.strip() == "end":
            break
    os._exit(0)  # without an orderly shutdown, unless `end` asked for it


def start(settings: dict[str, Any]) -> coterie.client.Client:
    secret = settings["secret"].encode()
    tls = settings["tls"] and tuple(settings["tls"])
    if settings["member"] is None:
        return coterie.connect(settings["url"], secret=secret, tls=tls, grace=settings["grace"])
    member = coterie.Member(
        settings["name"], secret=secret, tls=tls, grace=settings["grace"], **settings["member"]
    )
    threading.Thread(target=look, args=(settings, member), daemon=True).start()
    return member


def look(settings: dict[str, Any], member: coterie.Member) -> None:
    while True:
        time.sleep(LOOK)
        try:
            runtime_of(member).raise_if_failed()
        except CoterieError as error:
            fail(settings, error)


def fail(settings: dict[str, Any], error: CoterieError) -> NoReturn:
    Path(settings["failure"]).write_text(json.dumps([type(error).__name__, str(error)]))
    os._exit(FAILED)


def obey(client: coterie.client.Client, clients: Clients | None, words: list[str]) -> Any:
    answer: Any = None
    match words:
        case ["fork", keeper]:
            answer = fork(int(keeper))
        case ["transfer", name] if isinstance(client, coterie.Member):
            # The member that is to lead may be dead.
            with contextlib.suppress(CoterieError):
                client.transfer(name)
        case ["stop"] if clients is not None:
            clients.stop()
        case ["end"]:
            client.close()
        case ["status"] if isinstance(client, coterie.Member):
            answer = client._member.status()
    return answer


def fork(keeper: int) -> int:
    """Fork a child that lives as long as the test does."""
    child = os.fork()
    if child:
        return child
    os.setsid()
    while Path(f"/proc/{keeper}").exists():
        time.sleep(0.5)
    os._exit(0)


def say(line: Any) -> None:
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
