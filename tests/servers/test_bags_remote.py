"""Bags read each format and compression from web servers and S3, and write them to S3. All servers are on loopback."""

from __future__ import annotations

import gzip
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import bag
from support.arrays.bag_files import FORMATS, ROWS, check_guards, check_reading, check_writing, files

s3fs = pytest.importorskip("s3fs")
moto = pytest.importorskip("moto.server")


@pytest.fixture(scope="module")
def options() -> Iterator[dict[str, Any]]:
    """The `storage_options` of an S3 server with the bucket `data`."""
    server = moto.ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("no_proxy", "127.0.0.1")
        endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
        options = {"endpoint_url": endpoint, "key": "dummy", "secret": "dummy"}
        s3fs.S3FileSystem(**options).mkdir("data")
        yield options
    server.stop()


@pytest.fixture
def store(options: dict[str, Any]) -> Any:
    """A client that shares no cached listings with that of the bags."""
    return s3fs.S3FileSystem(**options, use_listings_cache=False)


@pytest.mark.parametrize("kind", FORMATS)
def test_objects_are_read_and_written(kind: str, store: Any, options: dict[str, Any]) -> None:
    store.pipe({f"data/in/{name}": content for name, content in files(kind).items()})
    check_reading(kind, lambda name: f"s3://data/in/{name}", storage_options=options)
    check_writing(
        kind, f"s3://data/{kind}", lambda name: store.cat(f"data/{kind}/{name}"), storage_options=options
    )


def test_output_is_whole_or_absent(store: Any, options: dict[str, Any]) -> None:
    check_guards(
        "s3://data/out",
        lambda: [name.removeprefix("data/out/") for name in store.find("data/out")],
        lambda name: store.pipe(f"data/out/{name}", b"99"),
        storage_options=options,
    )


def test_odd_keys_and_markers_of_directories_hide_no_data(store: Any, options: dict[str, Any]) -> None:
    store.pipe({"data/odd/a": b"", "data/odd/a_$folder$": b"", "data/odd/a/db8::1": b"x"})
    for path in ("odd", "odd/a", "odd/a/", "odd/*"):
        texts = bag.read_text(f"s3://data/{path}", storage_options=options)
        assert (texts.npartitions, texts.compute(scheduler="sync")) == (1, ["x"])


def test_a_key_that_looks_like_a_pattern_names_only_itself(store: Any, options: dict[str, Any]) -> None:
    names = ["a*", "a?", "a[b]", "ab", "d*/x", "de/x"]
    store.pipe({f"data/stars/{name}": name.encode() for name in names})
    for name in names:
        texts = bag.read_text(f"s3://data/stars/{name.removesuffix('/x')}", storage_options=options)
        assert texts.compute(scheduler="sync") == [name]


def test_a_failed_write_leaves_no_draft(store: Any, options: dict[str, Any]) -> None:
    texts = bag.from_sequence([1, 0]).map(lambda n: str(1 / n))
    with pytest.raises(ZeroDivisionError):
        texts.to_textfiles("s3://data/o[1]", storage_options=options, scheduler="sync")
    assert store.find("data/o[1]") == []


def test_workers_of_a_pool_see_objects_that_were_replaced(options: dict[str, Any]) -> None:
    with coterie.Pool(2) as pool:
        for count in (4, 400):
            bag.range(count, npartitions=2).map(str).to_textfiles(
                "s3://data/pool", storage_options=options, engine=pool
            )
            counts = coterie.mapreduce(
                lambda _: [("lines", 1)], sum, "s3://data/pool", storage_options=options, engine=pool
            )
            assert counts == {"lines": count}


@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.parametrize("sends", ["no length", "length", "ranges", "short ranges", "gzip"])
def test_files_of_web_servers_are_read(kind: str, sends: str) -> None:
    served = files(kind)

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self) -> bytes:
            content = served[self.path[1:].partition("?")[0]]
            wanted = self.headers["Range"] if "ranges" in sends else None
            self.send_response(206 if wanted else 200)
            if sends == "gzip" or "gzip" in self.headers["Accept-Encoding"]:
                self.send_header("Content-Encoding", "gzip")
                content = gzip.compress(content)
            if wanted:
                start, last = map(int, wanted.removeprefix("bytes=").split("-"))
                last = min(last, start + 700) if sends == "short ranges" else last
                self.send_header("Content-Range", f"bytes {start}-{last}/{len(content)}")
                content = content[start : last + 1]
            if sends != "no length":
                self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            return content

        def do_GET(self) -> None:
            self.wfile.write(self.do_HEAD())

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}"
            check_reading(
                kind,
                lambda name: f"{url}/{name}{'?v=1' * name.startswith('plain')}",
                has_ranges="ranges" in sends,
            )
        finally:
            server.shutdown()


def test_failures_of_a_web_server_are_errors_with_their_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie._base.remote.PAUSES", (0,))

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(503 if self.path == "/busy" else 200)
            self.send_header("Content-Encoding", "gzip")
            self.end_headers()
            self.wfile.write(gzip.compress(b"line\n" * 99)[:-9])

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}"
            with pytest.raises(OSError, match="failed: 503"):
                bag.read_text(f"{url}/busy")
            with pytest.raises(EOFError):
                bag.read_text(f"{url}/cut").compute(scheduler="sync")
        finally:
            server.shutdown()


def test_zstandard_serves_where_python_has_no_zstd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("zstandard")
    for name, content in files("jsonl").items():
        (tmp_path / name).write_bytes(content)
    for name in ("compression.zstd", "backports.zstd"):
        monkeypatch.setitem(sys.modules, name, None)
    check_reading("jsonl", lambda name: f"{tmp_path}/{name}")
    check_writing("jsonl", str(tmp_path), lambda name: (tmp_path / name).read_bytes())
    assert bag.read_json(tmp_path / "zst").compute() == ROWS


@pytest.mark.parametrize("cache", ["filecache", "simplecache"])
def test_a_cached_url_needs_no_listing_of_its_directory(cache: str, tmp_path: Path) -> None:
    class Unlisted(SimpleHTTPRequestHandler):
        def __init__(self, *args: Any) -> None:
            super().__init__(*args, directory=tmp_path)

        def list_directory(self, _: Any) -> None:
            self.send_error(403)

    (tmp_path / "a.txt").write_text("1\n2\n")
    with ThreadingHTTPServer(("127.0.0.1", 0), Unlisted) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"{cache}::http://127.0.0.1:{server.server_port}/a.txt"
        options = {cache: {"cache_storage": str(tmp_path / "cache")}}
        try:
            assert bag.read_text(url, storage_options=options).compute(scheduler="sync") == ["1\n", "2\n"]
        finally:
            server.shutdown()


def test_a_bucket_with_versions_keeps_no_draft(store: Any, options: dict[str, Any]) -> None:
    store.mkdir("versions")
    store.make_bucket_versioned("versions")
    numbers = bag.range(4, npartitions=2)
    numbers.map(str).to_textfiles("s3://versions/out", storage_options=options, scheduler="sync")
    failing = numbers.map(lambda n: str(1 / (3 - n)))
    with pytest.raises(ZeroDivisionError):
        failing.to_textfiles("s3://versions/out", storage_options=options, scheduler="sync")
    listing = store.call_s3("list_object_versions", Bucket="versions")
    assert [each["Key"] for each in listing["Versions"]] == ["out/0.part", "out/1.part"]
    assert "DeleteMarkers" not in listing


def test_a_mistyped_bucket_is_not_created(store: Any, options: dict[str, Any]) -> None:
    with pytest.raises(FileNotFoundError, match="no bucket 'dtaa'"):
        bag.from_sequence(["a"]).to_textfiles("s3://dtaa/out", storage_options=options, scheduler="sync")
    assert not store.exists("dtaa")
