"""Remote files are read in one version, with few requests and with retries. One loopback server plays a web server and S3."""

from __future__ import annotations

import contextlib
import io
import re
import socket
import struct
import threading
import time
import traceback
import zlib
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import dask
import fsspec
import numpy as np
import pyarrow as pa
import pytest
import zarr
from pyarrow import parquet

import coterie
import coterie.array as da
from coterie import bag
from coterie._base import remote
from support.arrays.bag_files import FORMATS, ROWS, SYNC, files
from support.ports import free_ports
from support.waiting import eventually

aiohttp = pytest.importorskip("aiohttp")
pytest.importorskip("s3fs")

NUMBERS = list(range(100_000))
LINES = "".join(f"{number}\n" for number in NUMBERS).encode()


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        self.server.requests.append(self.command)
        fault = self.server.faults.pop(0) if self.server.faults else None
        if callable(fault):
            fault = fault()
        if fault == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.rfile.close()
            self.connection.close()
            return
        status, headers, body = (
            (fault, self.server.fault_headers, b"") if type(fault) is int else self.answer()
        )
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(body), "Connection": "close"}).items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command == "GET":
            with contextlib.suppress(ConnectionError):
                self.wfile.write(body[: len(body) * 3 // 4] if fault == "cut" else body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def answer(self) -> tuple[int, dict[str, str], bytes]:
        name = self.path.removeprefix("/data/")
        directory = f"{name.rstrip('/')}/" if name else ""
        if below := [one.removeprefix(directory) for one in self.server.files if one.startswith(directory)]:
            links = "".join(f'<a href="{"".join(one.partition("/")[:2])}">' for one in below)
            return 200, {"Content-Type": "text/html"}, links.encode()
        if name not in self.server.files:
            return 404, {}, b""
        content = self.server.files[name]
        headers = {"ETag": f'"{zlib.crc32(content)}"'}
        if not (self.headers["Range"] and self.server.has_ranges):
            return 200, headers, content
        numbers = list(map(int, re.findall(r"\d+", self.headers["Range"])))
        start, last = numbers if len(numbers) == 2 else (len(content) - numbers[0], len(content) - 1)
        if start >= len(content) or (last >= len(content) and self.server.is_strict):
            return 416, {}, b""
        body = content[start : last + 1][: self.server.longest_range]
        return 206, headers | {"Content-Range": f"bytes {start}-{start + len(body) - 1}/{len(content)}"}, body

    def log_message(self, *_: Any) -> None:
        pass


class Server(ThreadingHTTPServer):
    has_ranges = True
    is_strict = False
    longest_range: int | None = None

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.files = {"a": LINES}
        self.requests: list[str] = []
        #: What happens to the next requests: a status, "reset", "cut", None, or a function that returns one of these.
        self.faults: list[Any] = []
        self.fault_headers: dict[str, str] = {}
        self.address = f"http://127.0.0.1:{self.server_port}"

    def place(self, scheme: str, name: str = "a") -> dict[str, Any]:
        """Return the arguments of a reader."""
        if scheme == "http":
            return {"urlpath": f"{self.address}/data/{name}"}
        options = {"endpoint_url": self.address, "key": "dummy", "secret": "dummy"}
        options["config_kwargs"] = {"retries": {"total_max_attempts": 1}}
        return {"urlpath": f"s3://data/{name}", "storage_options": options}


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(remote, "PAUSES", (0,) * len(remote.PAUSES))
    with Server() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


both_schemes = pytest.mark.parametrize("scheme", ["http", "s3"])


@pytest.mark.ci
@both_schemes
def test_a_small_file_or_a_block_takes_one_request(server: Server, scheme: str) -> None:
    for kind, (_, read) in FORMATS.items():
        server.files["a"] = files(kind)[f"plain.{kind}"]
        for blocksize, planning in [(None, ["HEAD"]), (2000, ["HEAD", "GET"])]:
            server.requests.clear()
            rows = read(**server.place(scheme), blocksize=blocksize)
            assert server.requests == planning
            server.requests.clear()
            assert rows.compute(**SYNC) == ROWS
            assert server.requests == ["GET"] * (
                rows.npartitions + (rows.npartitions > 1)
            )  # one for the version


@pytest.mark.ci
@both_schemes
@pytest.mark.parametrize("blocksize", [None, 200_000])
def test_no_element_is_lost_or_repeated_after_temporary_failures(
    server: Server, scheme: str, blocksize: Any
) -> None:
    server.longest_range = 150_000
    server.faults = [503, 429]
    numbers = bag.read_json(**server.place(scheme), blocksize=blocksize)
    server.faults = [503, "cut", None, "reset", 500, None, "cut", "cut"]
    assert numbers.compute(**SYNC) == NUMBERS
    assert not server.faults


@both_schemes
def test_a_large_parquet_file_and_mapreduce_outlast_failures(server: Server, scheme: str) -> None:
    parquet.write_table(pa.table({"n": NUMBERS}), file := io.BytesIO(), row_group_size=50_000)
    server.files["table"] = file.getvalue()
    rows = bag.read_parquet(**server.place(scheme, "table"))
    server.faults = [503, "cut", None, "cut"]
    assert rows.pluck("n").compute(**SYNC) == NUMBERS
    assert not server.faults
    place = server.place(scheme)
    server.faults = [503, 503, None, 502, None, "cut"]
    assert coterie.mapreduce(lambda _: [(0, 1)], sum, place.pop("urlpath"), **place, **SYNC) == {
        0: len(NUMBERS)
    }


@pytest.mark.parametrize("fault", [503, "reset"])
@pytest.mark.parametrize("successes", range(4))
def test_a_failed_listing_loses_no_file(server: Server, fault: Any, successes: int) -> None:
    server.files = {"a.txt": b"1", "b.txt": b"2"}
    server.faults = [*[None] * successes, fault, fault]
    assert bag.read_json(**server.place("http", "*.txt")).compute(**SYNC) == [1, 2]


@pytest.mark.ci
def test_a_download_without_ranges_goes_on_unless_the_file_has_changed(server: Server) -> None:
    server.has_ranges = False
    server.files["a"] = LINES * 16
    lines = bag.read_text(**server.place("http")).count()
    server.faults = ["cut", 503]
    assert lines.compute(**SYNC) == 16 * len(NUMBERS)
    server.faults = ["cut", lambda: server.files.update(a=b"0" + LINES * 16)]
    with pytest.raises(OSError, match="has changed while it was being read"):
        lines.compute(**SYNC)


def test_an_object_that_is_replaced_while_it_is_read_raises(server: Server) -> None:
    server.longest_range = 150_000
    numbers = bag.read_json(**server.place("s3"))
    server.faults = [None, lambda: server.files.update(a=LINES[::-1])]
    with pytest.raises(OSError, match="no longer exists"):
        numbers.compute(**SYNC)


@both_schemes
@pytest.mark.parametrize(("status", "attempts"), [(403, 1), (404, 1), (503, 6)])
def test_only_temporary_failures_are_retried(server: Server, scheme: str, status: int, attempts: int) -> None:
    numbers = bag.read_json(**server.place(scheme))
    server.requests.clear()
    server.faults = [status] * 99
    with pytest.raises(FileNotFoundError if scheme == "http" or status == 404 else OSError):
        numbers.compute(**SYNC)
    assert len(server.requests) == attempts


@pytest.mark.parametrize("status", [401, 404, 503])
def test_a_failure_does_not_show_the_password(server: Server, status: int, caplog) -> None:
    caplog.set_level("INFO", "coterie")
    url = f"http://me:k7Jw@127.0.0.1:{server.server_port}/data/a"
    numbers = bag.read_json(url)
    for read in (lambda: bag.read_json(url), lambda: numbers.compute(**SYNC)):
        server.faults = [status] * 99
        with pytest.raises(FileNotFoundError, match=r"http://\*\*\*@") as caught:
            read()
        assert "k7Jw" not in "".join(traceback.format_exception(caught.value)) + caplog.text


def test_the_retries_of_the_s3_client_are_not_multiplied(server: Server) -> None:
    place = server.place("s3")
    place["storage_options"]["config_kwargs"] = {"retries": {"total_max_attempts": 2}}
    server.faults = [503] * 99
    with pytest.raises(OSError, match="Service Unavailable"):
        bag.read_json(**place)
    assert len(server.requests) == 2


@pytest.mark.usefixtures("server")
def test_a_refused_connection_is_tried_three_times() -> None:
    with pytest.raises(FileNotFoundError, match="failed 3 times"):
        bag.read_text(f"http://127.0.0.1:{free_ports(1)[0]}/a")


@both_schemes
def test_blocks_follow_a_file_that_grows_and_refuse_one_that_shrinks(server: Server, scheme: str) -> None:
    server.files["a"] = LINES[:1000]
    numbers = bag.read_json(**server.place(scheme), blocksize=300)
    server.files["a"] = LINES
    assert numbers.compute(**SYNC) == NUMBERS
    for length in (700, 0):
        server.files["a"] = LINES[:length]
        with pytest.raises(OSError, match="has become shorter"):
            numbers.compute(**SYNC)


@both_schemes
def test_a_whole_file_is_read_as_it_is_now(server: Server, scheme: str) -> None:
    numbers = bag.read_json(**server.place(scheme))
    for content, elements in [(b"", []), (b"1", [1]), (LINES * 2, NUMBERS * 2)]:
        server.files["a"] = content
        assert numbers.compute(**SYNC) == elements


@both_schemes
def test_a_parquet_file_may_be_replaced_by_one_of_another_size(server: Server, scheme: str) -> None:
    def put(count: int) -> None:
        parquet.write_table(pa.table({"n": range(count)}), file := io.BytesIO())
        server.files["a"] = file.getvalue()

    put(60_000)
    rows = bag.read_parquet(**server.place(scheme))
    server.requests.clear()
    assert rows.count().compute(**SYNC) == 60_000
    assert server.requests == ["GET", "GET"]
    for count in (1, 100_000):
        put(count)
        assert rows.count().compute(**SYNC) == count


@pytest.mark.parametrize("blocksize", [None, 200_000])
def test_a_server_may_refuse_a_range_that_ends_after_the_file(server: Server, blocksize: Any) -> None:
    server.is_strict = True
    assert bag.read_json(**server.place("http"), blocksize=blocksize).compute(**SYNC) == NUMBERS


WAYS = {
    "compute": lambda rows: rows.compute(**SYNC),
    "processes": lambda rows: rows.compute(processes=1),
    "skip_errors": lambda rows: rows.map(str).skip_errors().compute(**SYNC),
    "Dask": lambda rows: dask.compute(rows, **SYNC),
    "delayed": lambda rows: dask.compute(*rows.to_delayed(), **SYNC),
}


@both_schemes
@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
@pytest.mark.parametrize("kind", ["text", "csv", "parquet"])
def test_the_blocks_of_a_computation_come_from_one_version(
    server: Server, scheme: str, way: Any, kind: str
) -> None:
    def put(number: int) -> None:
        parquet.write_table(pa.table({"n": [number] * 9}), file := io.BytesIO(), row_group_size=3)
        server.files["a"] = file.getvalue() if kind == "parquet" else b"n\n" + b"%d\n" % number * 20

    put(1)
    rows = getattr(bag, f"read_{kind}")(**server.place(scheme), blocksize=16)
    server.faults = [None, None, lambda: put(2)]
    with pytest.raises(OSError, match="has changed while"):
        way(rows)
    assert set(re.findall(r"\d", str(way(rows)))) == {"2"}


def test_a_whole_file_that_takes_several_requests_comes_from_one_version(server: Server) -> None:
    lines = bag.read_text(**server.place("http"))
    server.faults = [None, None, lambda: server.files.update(a=LINES[::-1])]
    with pytest.raises(OSError, match="has changed while"):
        bag.compute(lines.count(), lines.max(), **SYNC)
    server.longest_range = 150_000
    server.faults = [None, lambda: server.files.update(a=LINES)]
    with pytest.raises(OSError, match="has changed while"):
        lines.compute(**SYNC)


def test_versions_are_checked_on_other_file_systems() -> None:
    system = fsspec.filesystem("memory")
    system.pipe("versions", b"1\n" * 9)
    lines = bag.read_text("memory://versions", blocksize=6)
    assert lines.count().compute(**SYNC) == 9
    with pytest.raises(OSError, match="has changed while"):
        lines.map(lambda _: system.pipe("versions", b"2\n" * 10)).compute(**SYNC)
    system.rm("versions")


@both_schemes
def test_the_index_and_the_chunks_of_a_shard_come_from_one_version(server: Server, scheme: str) -> None:
    def put(number: int) -> None:
        zarr.create_array(objects := {}, data=np.full(8, number), chunks=(2,), shards=(8,))
        server.files = {f"a/{key}": value.to_bytes() for key, value in objects.items()}

    put(1)
    place = server.place(scheme)
    x = da.from_zarr(place.pop("urlpath"), **place, zarr_format=3)
    server.requests.clear()
    assert x[3].compute() == 1
    server.faults = [*[None] * (len(server.requests) - 1), lambda: put(2)]
    with pytest.raises(OSError, match="has changed while"):
        x[3].compute()
    server.faults = [503, 503, None, None, "cut"]
    assert x[3].compute() == 2


@pytest.mark.parametrize("pattern", ["", "**/*.txt", "*/*/*.txt", "*"])
@pytest.mark.parametrize("successes", range(1, 5))
def test_a_failed_listing_is_retried_or_raises_at_any_depth(
    server: Server, pattern: str, successes: int
) -> None:
    server.files = {"a/b/1.txt": b"1", "c/d/2.txt": b"2"}
    server.faults = [*[None] * successes, "reset", "reset"]
    assert bag.read_json(**server.place("http", pattern)).compute(**SYNC) == [1, 2]
    server.faults = [*[None] * successes, *["reset"] * 99]
    with pytest.raises((OSError, aiohttp.ClientError), match="failed 6 times"):
        bag.read_json(**server.place("http", pattern))


@both_schemes
def test_a_retry_waits_as_long_as_the_server_asks(server: Server, scheme: str, monkeypatch) -> None:
    monkeypatch.setattr(remote, "PAUSES", (0, 2))
    lines = bag.read_text(**server.place(scheme))
    server.fault_headers = {"Retry-After": "1"}
    server.faults = [429]
    start = time.monotonic()
    assert lines.count().compute(**SYNC) == len(NUMBERS)
    assert time.monotonic() - start >= 1


def test_dasks_client_reads_the_version_of_each_computation(server: Server) -> None:
    distributed = pytest.importorskip("distributed")
    server.files["a"] = b"1\n" * 4
    parts = bag.read_json(**server.place("http"), blocksize=4).to_delayed()
    with distributed.Client(n_workers=1, host="127.0.0.1", dashboard_address=None) as client:
        assert dask.compute(*parts) == ([1, 1], [1, 1])
        eventually(lambda: not client.who_has())
        server.files["a"] = b"2\n" * 4
        assert dask.compute(*parts) == ([2, 2], [2, 2])
