"""Compares the requests and the time that Dask and Coterie need to read files from a web server and from S3.

    python benches/bench_remote_bags.py [--rounds 3] [NAME ...]

A server on loopback answers each request after 30 ms. Each workload creates a collection and counts its rows, with
four threads. The peer is dask.bag for JSON, and dask.dataframe for CSV and Parquet. A NAME selects the workloads whose
names contain it. The times are medians.

Target: at most Dask's number of requests. Needs dask[dataframe], aiohttp and s3fs.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import multiprocessing
import os
import re
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from statistics import median
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

import dask.bag
import dask.dataframe as dd
import numpy as np
import pandas as pd
import s3fs
from figures import record

from coterie import bag

LATENCY = 0.03
THREADS: Any = {"scheduler": "threads", "num_workers": 4}
# For each directory, the number of files and the rows in each.
SHAPES = {"small": (60, 200), "large": (3, 200_000)}
BLOCKSIZE = 1 << 20


class Workload(NamedTuple):
    scheme: str
    directory: str
    kind: str
    blocksize: int | None = None
    has_pattern: bool = False

    @property
    def name(self) -> str:
        count, _ = SHAPES[self.directory]
        details = ", in blocks" * bool(self.blocksize) + ", by a pattern" * self.has_pattern
        return f"{self.scheme}: {count} {self.directory} {self.kind} files{details}"


KINDS = ("json", "csv", "parquet")
WORKLOADS = [
    Workload("http", "small", "json", has_pattern=True),
    *(Workload("http", "small", kind) for kind in KINDS),
    *(Workload("http", "large", kind, size) for kind in KINDS for size in (None, BLOCKSIZE)),
    Workload("s3", "small", "json"),
    *(Workload("s3", "small", kind, has_pattern=True) for kind in KINDS),
    *(Workload("s3", "large", kind, size, has_pattern=True) for kind in KINDS for size in (None, BLOCKSIZE)),
]


def contents() -> dict[str, bytes]:
    files = {}
    for directory, (count, rows) in SHAPES.items():
        table = pd.DataFrame({"id": range(rows), "value": np.random.default_rng(0).random(rows)})
        table.to_parquet(parquet := io.BytesIO(), row_group_size=70_000)
        encoded = {
            "json": table.to_json(orient="records", lines=True).encode(),
            "csv": table.to_csv(index=False).encode(),
            "parquet": parquet.getvalue(),
        }
        files |= {f"{directory}/{kind}/{n}.{kind}": encoded[kind] for kind in KINDS for n in range(count)}
    return files


class Handler(BaseHTTPRequestHandler):
    """Serves `/data/` as a web server's directory, and as a bucket."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    files: dict[str, bytes]
    requests: Any

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        with self.requests.get_lock():
            self.requests.value += 1
        time.sleep(LATENCY)
        status, headers, body = self.answer()
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def answer(self) -> tuple[int, dict[str, str], bytes]:
        url = urlsplit(self.path)
        key = url.path.removeprefix("/data").lstrip("/")
        if "list-type" in url.query:
            return 200, {}, self.listing(dict(parse_qsl(url.query)).get("prefix", ""))
        if key.endswith("/") or any(name.startswith(f"{key}/") for name in self.files):
            if "Authorization" in self.headers:
                return 404, {}, b""
            links = (f'<a href="/data/{name}">' for name in self.files if name.startswith(key))
            return 200, {"Content-Type": "text/html"}, "".join(links).encode()
        if key not in self.files:
            return 404, {}, b""
        content = self.files[key]
        headers = {"ETag": '"1"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        if not self.headers["Range"]:
            return 200, headers, content
        start, last = map(int, re.findall(r"\d+", self.headers["Range"]))
        body = content[start : last + 1]
        return 206, headers | {"Content-Range": f"bytes {start}-{start + len(body) - 1}/{len(content)}"}, body

    def listing(self, prefix: str) -> bytes:
        entries = [
            f'<Contents><Key>{key}</Key><Size>{len(content)}</Size><ETag>"1"</ETag>'
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for key, content in self.files.items()
            if key.startswith(prefix)
        ]
        return f"<ListBucketResult><KeyCount>{len(entries)}</KeyCount>{''.join(entries)}</ListBucketResult>".encode()

    def log_message(self, *_: Any) -> None:
        pass


def serve(requests: Any, ports: Any) -> None:
    Handler.files = contents()
    Handler.requests = requests
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        ports.put(server.server_port)
        server.serve_forever()


def with_coterie(kind: str, paths: Any, **options: Any) -> int:
    return int(getattr(bag, f"read_{kind}")(paths, **options).count().compute(**THREADS))


def with_dask(kind: str, paths: Any, **options: Any) -> int:
    if kind == "json":
        return int(dask.bag.read_text(paths, **options).map(json.loads).count().compute(**THREADS))
    if kind == "parquet":
        options["split_row_groups"] = options.pop("blocksize") is not None
    # `len` of the whole frame would read only Parquet's metadata.
    return int(getattr(dd, f"read_{kind}")(paths, **options).map_partitions(len).compute(**THREADS).sum())


def measure(count: Callable[..., int], workload: Workload, address: str, requests: Any) -> tuple[int, float]:
    """Return the requests and the seconds of one run."""
    files, rows = SHAPES[workload.directory]
    root = "s3://data" if workload.scheme == "s3" else f"{address}/data"
    pattern = f"{root}/{workload.directory}/{workload.kind}/*.{workload.kind}"
    paths = pattern if workload.has_pattern else [pattern.replace("*", str(n)) for n in range(files)]
    options = {}
    if workload.scheme == "s3":
        options = {"endpoint_url": address, "key": "dummy", "secret": "dummy"}
        s3fs.S3FileSystem(**options).invalidate_cache()
    before = requests.value
    start = time.perf_counter()
    counted = count(workload.kind, paths, blocksize=workload.blocksize, storage_options=options)
    seconds = time.perf_counter() - start
    assert counted == files * rows
    return requests.value - before, seconds


def compare(workload: Workload, rounds: int, address: str, requests: Any) -> None:
    runs = [
        [measure(count, workload, address, requests) for count in (with_dask, with_coterie)]
        for _ in range(rounds)
    ]
    (their_requests, their_seconds), (our_requests, our_seconds) = (
        zip(*own, strict=True) for own in zip(*runs, strict=True)
    )
    record(workload.name, "Dask", "s", theirs=their_seconds, ours=our_seconds)
    print(
        f"{workload.name:52} requests {max(our_requests):4} / {min(their_requests):4}"
        f" = {max(our_requests) / min(their_requests):.2f}   seconds {median(our_seconds):5.2f} /"
        f" {median(their_seconds):5.2f} = {median(our_seconds) / median(their_seconds):.2f}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("names", nargs="*", default=[""])
    args = parser.parse_args()
    os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "no_proxy": "127.0.0.1"}
    context = multiprocessing.get_context("spawn")
    requests = context.Value("q")
    ports = context.Queue()
    context.Process(target=serve, args=(requests, ports), daemon=True).start()
    address = f"http://127.0.0.1:{ports.get(timeout=120)}"
    print("Coterie / Dask")
    for workload in WORKLOADS:
        if any(name in workload.name for name in args.names):
            compare(workload, args.rounds, address, requests)


if __name__ == "__main__":
    main()
