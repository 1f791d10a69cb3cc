"""Compares the proxy with nginx and HAProxy, each with one thread, in front of the same two servers.

    python benches/bench_proxy.py [--seconds 2] [--rounds 3] [--only kept,close,steady,large,faults]

- kept: many requests on each connection; close: a connection for each request; large: bodies of 1 MiB. Prints
  the proxy's CPU time per request, and the rate.
- steady: 3,000 requests a second; prints the 99th percentile of the latency.
- faults: 1,000 requests while one of the two servers is killed and comes back, or is stopped for three
  seconds. Prints how many requests failed or took longer than a second.

Needs nginx, haproxy, wrk and hey, which `scripts/proxy-tools.sh` provides. The contestants take turns, and the figures are
medians of the rounds.
Targets: the CPU time is at most nginx's, and 1.2 times that with a connection for each request.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from figures import record

from coterie._base.ports import free_ports

TICKS = os.sysconf("SC_CLK_TCK")
WORK = {
    "kept": ("/", 64, ()),
    "close": ("/", 64, ("-H", "Connection: close")),
    "large": ("/large", 8, ()),
}
TITLES = {
    "kept": "keep-alive connections",
    "close": "a connection for each request",
    "large": "responses of 1 MiB",
}
NGINX = """worker_processes 1; daemon off; pid {folder}/{name}.pid; error_log /dev/null crit;
events {{ worker_connections 8192; }}
http {{ access_log off; keepalive_requests 10000000; {paths} {body} }}
"""
HAPROXY = """global
  nbthread 1
  maxconn 8000
defaults
  mode http
  timeout connect 5s
  timeout client 60s
  timeout server 60s
  http-reuse always
  option forwardfor
  option redispatch
  retries 3
frontend front
  bind 127.0.0.1:{port}
  default_backend back
backend back
  balance leastconn
  server one 127.0.0.1:{one} check inter 200ms
  server other 127.0.0.1:{other} check inter 200ms
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=int, default=2, help="for each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="kept,close,steady,large,faults")
    chosen = parser.parse_args()
    missing = [tool for tool in ("nginx", "haproxy", "wrk", "hey") if shutil.which(tool) is None]
    if missing:
        sys.exit(f"install {' and '.join(missing)} first")
    with tempfile.TemporaryDirectory(prefix="coterie-proxies-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "large").write_bytes(os.urandom(1 << 20))
        one, other, *ports = free_ports(5)
        servers = [serve(folder, port) for port in (one, other)]
        proxies = dict(zip(("coterie", "nginx", "haproxy"), ports, strict=True))
        commands = {name: command(folder, name, port, one, other) for name, port in proxies.items()}
        with contextlib.ExitStack() as stack:
            for each in servers:
                stack.enter_context(running(each))
            running_ones = {name: stack.enter_context(running(words)).pid for name, words in commands.items()}
            time.sleep(1.5)
            for work in chosen.only.split(","):
                if work == "faults":
                    continue
                measure(work, proxies, running_ones, chosen)
        if "faults" in chosen.only:
            faults(proxies, commands, servers)


def nginx(folder: Path, name: str, body: str) -> list[str]:
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{kind}_temp_path {folder}/{name}-{kind};" for kind in kinds)
    config = folder / f"{name}.conf"
    config.write_text(NGINX.format(folder=folder, name=name, paths=paths, body=body))
    return ["nginx", "-p", str(folder), "-c", str(config)]


def serve(folder: Path, port: int) -> list[str]:
    """Return the command of a web server."""
    text = "x" * 128
    places = f"location / {{ return 200 '{text}'; }} location /large {{ root {folder}; }}"
    return nginx(folder, f"server-{port}", f"server {{ listen 127.0.0.1:{port}; {places} }}")


def command(folder: Path, name: str, port: int, one: int, other: int) -> list[str]:
    """Return the command of a proxy."""
    if name == "coterie":
        to = f"127.0.0.1:{one},127.0.0.1:{other}"
        return [sys.executable, "-m", "coterie", "proxy", "--listen", f"127.0.0.1:{port}", "--to", to]
    if name == "haproxy":
        (folder / "haproxy.cfg").write_text(HAPROXY.format(port=port, one=one, other=other))
        return ["haproxy", "-db", "-f", str(folder / "haproxy.cfg")]
    backends = (
        f"upstream back {{ least_conn; server 127.0.0.1:{one}; server 127.0.0.1:{other}; keepalive 256; }}"
    )
    headers = "proxy_set_header Connection ''; proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;"
    place = f"location / {{ proxy_pass http://back; proxy_http_version 1.1; {headers} }}"
    return nginx(folder, "proxy", f"{backends} server {{ listen 127.0.0.1:{port}; {place} }}")


@contextlib.contextmanager
def running(words: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGCONT)
            process.terminate()


def family(process: int) -> list[int]:
    """Return a process and its children."""
    return [process, *map(int, Path(f"/proc/{process}/task/{process}/children").read_text().split())]


def processor_time(process: int) -> float:
    """Return the CPU seconds that a process and its children have used."""
    told = [Path(f"/proc/{each}/stat").read_text().rpartition(")")[2].split() for each in family(process)]
    return sum(int(fields[11]) + int(fields[12]) for fields in told) / TICKS


def halt(process: int, how: signal.Signals) -> None:
    for each in family(process):
        os.kill(each, how)


def steady(port: int, seconds: int) -> float:
    """Return the time in milliseconds within which 99 % of 3,000 requests a second are answered."""
    words = ["hey", "-z", f"{seconds}s", "-c", "32", "-q", "94", f"http://127.0.0.1:{port}/"]
    told = subprocess.run(words, check=True, capture_output=True, text=True).stdout
    return float(re.findall(r"99% in ([\d.]+) secs", told)[0]) * 1e3


def measure(
    work: str, proxies: dict[str, int], processes: dict[str, int], chosen: argparse.Namespace
) -> None:
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in proxies}
    for _ in range(chosen.rounds):
        for name, port in proxies.items():
            before = processor_time(processes[name])
            if work == "steady":
                found[name].append((0.0, steady(port, chosen.seconds)))
                continue
            path, connections, more = WORK[work]
            told = subprocess.run(
                [
                    "wrk",
                    "-t1",
                    f"-c{connections}",
                    f"-d{chosen.seconds}s",
                    *more,
                    f"http://127.0.0.1:{port}{path}",
                ],
                check=True,
                capture_output=True,
                text=True,
            ).stdout
            requests = int(re.findall(r"(\d+) requests in", told)[0])
            spent = processor_time(processes[name]) - before
            found[name].append((spent / requests * 1e6, requests / chosen.seconds))
    print(f"\n{work}")
    if work in TITLES:
        seconds = {name: [cost / 1e6 for cost, _ in rows] for name, rows in found.items()}
        for peer in ("nginx", "HAProxy"):
            record(TITLES[work], peer, "s", theirs=seconds[peer.lower()], ours=seconds["coterie"])
    first = median(cost for cost, _ in found["nginx"])
    for name, rows in found.items():
        cost = median(cost for cost, _ in rows)
        rate = median(rate for _, rate in rows)
        if work == "steady":
            print(f"  {name:8} 99 % in {rate:6.2f} ms")
        else:
            print(
                f"  {name:8} {cost:7.1f} µs of processor time ({cost / first:4.2f} of nginx), {rate:8,.0f} a second"
            )


async def load(port: int, rate: float, seconds: float) -> list[float]:
    """Send requests at a fixed rate, and return how long each took; infinity if it failed."""
    taken: list[float] = []

    async def ask() -> None:
        begun = time.perf_counter()
        try:
            async with asyncio.timeout(5):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
                good = (await reader.read()).startswith(b"HTTP/1.1 200 ")
                writer.close()
        except OSError:
            good = False
        taken.append(time.perf_counter() - begun if good else float("inf"))

    begun = time.perf_counter()
    async with asyncio.TaskGroup() as tasks:
        for number in range(int(rate * seconds)):
            if (early := begun + number / rate - time.perf_counter()) > 0:
                await asyncio.sleep(early)
            tasks.create_task(ask())
    return taken


async def disturbed(port: int, victim: int, how: signal.Signals) -> list[float]:
    """Send 1,000 requests, and meanwhile kill a server or suspend it for three seconds."""
    sending = asyncio.create_task(load(port, 200, 5))
    await asyncio.sleep(1)
    halt(victim, how)
    await asyncio.sleep(3)
    if how == signal.SIGSTOP:
        halt(victim, signal.SIGCONT)
    return await sending


def faults(proxies: dict[str, int], commands: dict[str, list[str]], servers: list[list[str]]) -> None:
    """Print how many of 1,000 requests fail or are slow when a server is killed or suspended."""
    print("\nfaults: of 1,000 requests, failed or slower than a second")
    for name, port in proxies.items():
        suffered = {}
        for fault, how in (("killed", signal.SIGKILL), ("stopped", signal.SIGSTOP)):
            with running(servers[0]), running(servers[1]) as victim, running(commands[name]):
                time.sleep(1.5)
                taken = asyncio.run(disturbed(port, victim.pid, how))
                suffered[fault] = sum(each > 1 for each in taken)
            time.sleep(0.5)
        print(
            f"  {name:8} {suffered['killed']:4} when one of two servers is killed, {suffered['stopped']:4} when it hangs"
        )


if __name__ == "__main__":
    main()
