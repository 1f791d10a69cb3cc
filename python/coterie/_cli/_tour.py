"""The tour behind ``coterie demo``: one chapter for each feature, with real work.

A chapter is a function that yields its output: text, or tables as lists of rows with the header row first. The
function's docstring is the chapter's title. A new chapter must be added to `CHAPTERS`.
"""

from __future__ import annotations

import codecs
import contextlib
import heapq
import itertools
import logging
import os
import random
import shutil
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any, TypeAlias

from coterie import balance, raft, sim
from coterie._base.system import console, signals
from coterie._cluster.local.cluster import Cluster
from coterie._pool.pool import Pool
from coterie.exceptions import LockLostError
from coterie.raft import requests
from coterie.ring import ConsistentHash

Table: TypeAlias = Sequence[Sequence[object]]
Output: TypeAlias = Iterator[str | Table]


def ring() -> Output:
    """Consistent hashing: 100,000 keys, while a node is added and another one removed."""
    keys = [f"user:{number}" for number in range(100_000)]
    nodes = [f"cache-{number}" for number in range(1, 7)]
    hashed = ConsistentHash(nodes[:5])
    started = time.perf_counter()
    owners = [hashed.get_many(keys)]
    seconds = time.perf_counter() - started
    hashed.add_node("cache-6")
    owners.append(hashed.get_many(keys))
    hashed.remove_node("cache-2")
    owners.append(hashed.get_many(keys))
    yield f"Looking up the nodes of {len(keys):,} keys took {seconds * 1e3:.1f} ms."
    counts = [Counter(each) for each in owners]
    rows = [[node, *(count.get(node, "–") for count in counts)] for node in nodes]
    yield [["node", "at first", "cache-6 added", "cache-2 removed"], *rows]
    moved = [sum(map(str.__ne__, *pair)) for pair in itertools.pairwise(owners)]
    # For comparison, the naive `hash(key) % nodes`: a key stays on its node if both remainders are equal.
    stay = sum(number % 5 == number % 6 for number in range(len(keys)))
    yield (
        f"Adding cache-6 moved {moved[0]:,} keys, all to it; removing cache-2 moved its {moved[1]:,} keys. With "
        f"`hash(key) % len(nodes)`, the first change would have moved {1 - stay / len(keys):.0%} of all keys."
    )


# Seconds that each backend needs for a request. The third backend is an old, slow machine.
SERVICE = {"green": 0.010, "blue": 0.010, "old": 0.040}


def pickers() -> Output:
    """Load balancing: a simulated minute of requests with each balancer."""
    now = 0.0
    names = list(SERVICE)
    weights = {"green": 4, "blue": 4, "old": 1}

    def clock() -> float:
        return now

    def simulate(picker: balance.Balancer[str]) -> list[str]:
        """Simulate 66 requests a second at random intervals, with a queue in front of each backend."""
        nonlocal now
        free_at = dict.fromkeys(names, 0.0)
        picked = Counter[str]()
        waits = list[float]()
        running: list[tuple[float, str, float]] = []
        # Each balancer gets the same arrivals.
        gaps = random.Random(7)  # noqa: S311 - seeded, so that the tour is the same each time
        arrival = 0.0
        for number in range(60 * 66):
            arrival += gaps.expovariate(66)
            while running and running[0][0] <= arrival:
                now, backend, latency = heapq.heappop(running)
                # Report the responses in time order. The balancer's clock reads `now`, the time of this response.
                picker.done(backend, latency, latency < 0.2)  # slower requests count as failed
            now = arrival
            backend = picker.pick(f"user:{number % 100}")
            picked[backend] += 1
            free_at[backend] = max(arrival, free_at[backend]) + SERVICE[backend]
            waits.append(free_at[backend] - arrival)
            heapq.heappush(running, (free_at[backend], backend, waits[-1]))
        waits.sort()
        shares = [f"{picked[name] / len(waits):.0%}" for name in names]
        return [*shares, *(f"{waits[len(waits) * part // 100] * 1e3:.0f} ms" for part in (50, 99))]

    labels = {name: {"tls": name != "old"} for name in names}
    trusted = balance.Trusted(balance.RoundRobin(names), require={"tls": True}, labels=labels)
    balancers: dict[str, balance.Balancer[str]] = {
        "RoundRobin": balance.RoundRobin(names),
        "WeightedRoundRobin 4:4:1": balance.WeightedRoundRobin(weights),
        "Random": balance.Random(names, seed=1),
        "WeightedRandom 4:4:1": balance.WeightedRandom(weights, seed=1),
        "LeastConnections": balance.LeastConnections(names),
        "PowerOfTwoChoices": balance.PowerOfTwoChoices(names, seed=1),
        "PeakEwma": balance.PeakEwma(names, seed=1, clock=clock),
        "Hashed by user": balance.Hashed(ConsistentHash(names)),
        "Healthy(RoundRobin)": balance.Healthy(balance.RoundRobin(names), seed=1, clock=clock),
        "Trusted(RoundRobin), TLS": trusted,
    }
    yield (
        "Green and blue need 10 ms for a request, old needs 40 ms. The table shows the share of each, and the median and "
        "the 99th percentile of the time until a request is answered."
    )
    rows = [[title, *simulate(balancer)] for title, balancer in balancers.items()]
    yield [["balancer", *SERVICE, "median", "99 %"], *rows]


def consensus() -> Output:
    """Consensus with Raft: an election and a network partition, in a simulation of five members."""
    world = sim.World(raft.Node, members=5, seed=11)

    def act(name: str, seconds: float) -> Table:
        """Draw a timeline of the members' roles: one character for each interval of `seconds`."""
        lines = [""] * world.members
        for _ in range(32):
            world.run(seconds=seconds)
            for index, status in enumerate(world.nodes.values()):
                if status.role == "Leader":
                    lines[index] += str(status.term % 10)
                elif status.role == "Follower":
                    lines[index] += "·"
                else:
                    lines[index] += "?"
        rows = [[f"member {member}", line] for member, line in enumerate(lines, 1)]
        return [[name, f"{seconds * 1e3:g} ms a character"], *rows]

    def write(text: str) -> int:
        """Ask the leader to commit a value, and return the leader's id."""
        leader = world.leader or 1  # each act ends with a leader
        proposal = requests.Propose((text.encode(),), deadline=world.clock(leader) + 1)
        asked[text] = world.request(leader, proposal)
        return leader

    asked: dict[str, int] = {}
    yield (
        "Time runs to the right. A digit says that the member is the leader, and in which term; · that it is a follower; "
        "? that it asks for votes."
    )
    yield act("election", 0.0002)
    first = write("x=1")
    world.run(seconds=0.1)
    away = [first, first % world.members + 1]
    world.partition(away)
    write("x=2")
    yield f"Now the network separates members {away[0]} (the leader) and {away[1]} from the others, who elect another leader:"
    yield act("partition", 0.05)
    write("x=3")
    world.heal()
    yield "All members can reach each other again:"
    yield act("repaired", 0.05)
    world.check()
    answers = {text: world.answer(request) for text, request in asked.items()}
    replies = "; ".join(f"{text}: {it and (it.error or it.value)}" for text, it in answers.items())
    yield f"The clients that wrote values were told: {replies}. With the same seed, all this is the same on every machine."


# The picture's size in characters, and the greatest number of iterations for each point.
WIDTH = 72
HEIGHT = 24
DEPTH = 6000


def pool() -> Output:
    """A pool of processes draws a picture, and one of the processes is killed."""
    started = time.perf_counter()
    alone = [_line(y) for y in range(HEIGHT)]
    middle = time.perf_counter()
    painted = []
    killed = 0
    with Pool(2, retries=1, name="painters") as painters:
        for y, line in enumerate(painters.imap(_line, range(HEIGHT))):
            painted.append(line)
            if y == HEIGHT // 2:
                killed = painters.stats().workers[0].pid
                signals.kill(killed)
    ended = time.perf_counter()
    yield [["each line is a task"], *([line] for line in painted)]
    yield (
        f"After line {HEIGHT // 2 + 1}, the worker process {killed} was killed. The pool replaced it and repeated its task: the "
        f"picture is {'the same' if painted == alone else 'NOT THE SAME'} as one that this process drew alone, in "
        f"{middle - started:.2f} seconds. The pool took {ended - middle:.2f}, with its start; it is faster only if two "
        "CPUs are free. `multiprocessing.Pool` would wait for the lost line forever."
    )


def _line(y: int) -> str:
    return "".join(" .:-=+*#%@"[_depth(x, y) * 9 // DEPTH] for x in range(WIDTH))


def _depth(x: int, y: int) -> int:
    point = complex(-2.1 + 2.7 * x / WIDTH, 1.15 - 2.3 * y / HEIGHT)
    z = 0j
    for depth in range(DEPTH):
        z = z * z + point
        if z.real * z.real + z.imag * z.imag > 4:
            # Most points diverge after a few iterations. Scale the count up to show detail near the set's edge.
            return min(DEPTH - 1, depth * DEPTH // 40)
    return DEPTH


WRITERS = 4
ENOUGH = 400  # the number of writes before the leader is killed, and again after a new one is elected
WRITE_TIMEOUT = 30.0  # seconds that a write may take; generous, because this machine may be busy
START_TIMEOUT = 120.0  # seconds for three interpreters to start, which a virus scanner may hold up


def members() -> Output:
    """A cluster of three processes, in which the leader is killed while clients write."""
    waits: dict[str, tuple[float, float]] = {}  # the start and end time of each key's write
    is_over = False

    def write(writer: int) -> None:
        with cluster.connect(timeout=WRITE_TIMEOUT) as own:
            for number in itertools.takewhile(lambda _: not is_over, itertools.count()):
                key = f"writer {writer}, key {number}"
                began = time.perf_counter()
                own.kv[key] = "written"
                waits[key] = began, time.perf_counter()

    def wait_for(count: int) -> None:
        # A writer finishes early only if it raises. Stop waiting then, because `count` might never be reached.
        while len(waits) < count and not any(writer.done() for writer in writers):
            time.sleep(0.005)

    with (
        Cluster(3, processes=True, timeout=START_TIMEOUT) as cluster,
        cluster.connect(timeout=WRITE_TIMEOUT) as client,
    ):
        lock = client.lock("printer")
        lock.acquire()
        token = lock.token
        with ThreadPoolExecutor(WRITERS) as threads:
            writers = [threads.submit(write, writer) for writer in range(WRITERS)]
            try:
                wait_for(ENOUGH)
                leader = cluster.wait_for_leader()
                killed = time.perf_counter()
                cluster.kill(leader)
                successor = cluster.wait_for_leader(WRITE_TIMEOUT)
                elected = time.perf_counter()
                wait_for(len(waits) + ENOUGH)
            finally:
                # Stop the writers even after an exception. Otherwise the executor would wait for them forever.
                is_over = True
        try:
            lock.release()
        except LockLostError:
            held = False
        else:
            held = True
        with client.lock("printer") as other:
            later_token = other.token
        kept = {entry.key.decode() for entry in client.kv.range("writer ", keys_only=True)}

    yield (
        f"{WRITERS} clients write one key after another. The leader was n{leader}, until its process was killed. "
        f"{(elected - killed) * 1e3:.0f} ms later, n{successor} was the leader."
    )
    before = [end - began for began, end in waits.values() if end < killed]
    after = [end - began for began, end in waits.values() if end >= killed]
    yield [
        ["writes", "before the kill", "after the kill"],
        ["acknowledged", len(before), len(after)],
        ["longest time", *(f"{max(span) * 1e3:.1f} ms" for span in (before, after))],
        ["acknowledged, but lost", "", len(waits.keys() - kept)],
    ]
    yield (
        f"Meanwhile, another client {'held a lock' if held else 'lost its lock, and was notified'}. Its fencing token was "
        f"{token}; the next holder of the lock got {later_token}. Tokens always increase, so a resource can refuse requests of an "
        "earlier holder (`coterie.Fence`)."
    )


def arrays() -> Output:
    """Chunked arrays: formulas on ten million numbers, compared with NumPy."""
    try:
        import numpy as np  # the only chapter that needs it

        from coterie import array as da
    except ModuleNotFoundError:
        yield "This part needs NumPy: pip install numpy"
        return
    numbers = np.random.default_rng(0).random(10_000_000)
    x = da.from_array(numbers, chunks=1_000_000, copy=False)
    formulas: dict[str, Callable[[ModuleType, Any], Any]] = {
        "sum(x)": lambda _xp, x: x.sum(),
        "mean(sin²x + cos²x)": lambda xp, x: (xp.sin(x) ** 2 + xp.cos(x) ** 2).mean(),
        "std((2x + 1)x - 3)": lambda _xp, x: ((2 * x + 1) * x - 3).std(),
    }
    rows = []
    for name, formula in formulas.items():
        started = time.perf_counter()
        result = formula(da, x).compute()
        middle = time.perf_counter()
        same = np.isclose(result, formula(np, numbers))
        spans = (middle - started, time.perf_counter() - middle)
        rows.append([name, *(f"{span * 1e3:.0f}" for span in spans), "yes" if same else "no"])
    yield [["formula", "Coterie, ms", "NumPy, ms", "same result"], *rows]


CHAPTERS: list[Callable[[], Output]] = [members, pool, consensus, arrays, ring, pickers]


def run(*, plain: bool = False) -> None:
    """Run the tour. On a terminal, titles are bold, unless `plain` is set."""
    bold, usual = ("", "") if plain or not console.enable_styles() else ("\x1b[1m", "\x1b[0m")
    # Balancers log a warning when they eject a backend; here the tables show that already.
    logger = logging.getLogger("coterie")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        for number, chapter in enumerate(CHAPTERS, 1):
            print(f"\n{bold}{wrapped(f'{number}. {chapter.__doc__}')}{usual}\n")
            for output in chapter():
                if isinstance(output, str):
                    print(wrapped(printable(output)))
                    continue
                titles, *lines = aligned(output)
                print(f"{bold}{titles}{usual}", *lines, sep="\n")
    finally:
        logger.setLevel(level)
    print("\ndocs/examples.md has complete programs to start from. To list all parts, type:")
    # Print this interpreter's path, because other Python installations may not have Coterie.
    here = sys.executable
    with contextlib.suppress(ValueError):  # it is on another drive
        here = min(os.path.relpath(here), here, key=len)
    print(f'  {console.quote(here)} -c "import coterie; help(coterie)"')
    print("\nNext: follow the twenty-minute tutorial in docs/tutorial.md.")


def printable(text: str) -> str:
    """Return a text in ASCII, unless the output is in UTF-8. The reader of a pipe may assume another code page."""
    if codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8":
        return text
    return text.replace("·", ".").replace("–", "-").replace("²", "^2")


def wrapped(text: str) -> str:
    """Break a paragraph into lines that fit the terminal."""
    return textwrap.fill(text, max(40, shutil.get_terminal_size().columns), break_on_hyphens=False)


def aligned(table: Table) -> list[str]:
    """Return the lines of a table. The first column is aligned to the left, the others to the right."""
    lines = [
        [f"{cell:,}" if isinstance(cell, int) else printable(str(cell)) for cell in row] for row in table
    ]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return [
        "  " + "  ".join([first.ljust(widths[0]), *map(str.rjust, others, widths[1:])]).rstrip()
        for first, *others in lines
    ]
