"""Remote reads are retried after temporary failures, and fetch only the chunks that are selected."""

from __future__ import annotations

import collections
import functools
import http.server
import threading

import numpy as np
import pytest
import xarray as xr
import zarr

import coterie.array as da
from coterie._base import remote

aiohttp = pytest.importorskip("aiohttp")
fsspec = pytest.importorskip("fsspec")

pytestmark = pytest.mark.filterwarnings("ignore:Consolidated metadata")

VALUES = np.arange(1.0, 1 + 24 * 8).reshape(24, 8)


class Handler(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        self.server.requests[self.path] += 1
        failures = self.server.failures.get(self.path)
        if not failures:
            super().do_GET()
        elif (failure := failures.pop()) == "cut":
            self.send_response(200)
            self.send_header("Content-Length", "100")
            self.end_headers()
            self.wfile.write(b"short")
        else:
            self.send_error(failure)

    def do_HEAD(self):
        # Only a GET uses a failure up. fsspec's client for HTTP sends one after a failed HEAD, but s3fs does not.
        is_s3 = "Authorization" in self.headers
        if self.server.failures.get(self.path) and not is_s3:
            self.send_error(503)
        else:
            super().do_HEAD()

    def log_message(self, *_):
        pass


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, directory):
        super().__init__(("127.0.0.1", 0), functools.partial(Handler, directory=directory))
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests = collections.Counter()
        #: For each path, the statuses of its next responses.
        self.failures = {}

    def fetched_chunks(self):
        return {path.partition("/c/")[2]: count for path, count in self.requests.items() if "/c/" in path}


@pytest.fixture(scope="module")
def running_server(tmp_path_factory):
    directory = tmp_path_factory.mktemp("served")
    encoding = {"plain": {"chunks": (2, 4)}, "sharded": {"chunks": (1, 4), "shards": (2, 4)}}
    xr.Dataset(dict.fromkeys(encoding, (("y", "x"), VALUES))).to_zarr(directory / "data", encoding=encoding)
    with Server(directory) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def server(running_server, monkeypatch):
    monkeypatch.setattr(remote, "PAUSES", (0, 0))
    running_server.requests.clear()
    running_server.failures.clear()
    return running_server


def through_xarray(url):
    url, _, name = url.rpartition("/")
    return xr.open_dataset(url, engine="zarr", chunks={}, chunked_array_type="coterie")[name].data


def through_a_wrapper(url):
    return da.from_zarr(zarr.storage.WrapperStore(zarr.storage.FsspecStore.from_url(url, read_only=True)))


READERS = [da.from_zarr, through_xarray, through_a_wrapper]


@pytest.mark.parametrize("read", READERS)
def test_temporary_failures_are_retried(server, read):
    x = read(f"{server.url}/data/plain")
    server.failures = {"/data/plain/c/2/1": [503, 429], "/data/plain/c/7/0": ["cut"]}
    np.testing.assert_array_equal(x.compute(), VALUES)
    assert not any(server.failures.values())


@pytest.mark.parametrize("read", READERS)
def test_each_chunk_of_a_read_has_its_own_retries(server, read):
    x = read(f"{server.url}/data/plain")
    server.failures = {f"/data/plain/c/{row}/0": [503] * (1 + row % 2) for row in range(12)}
    np.testing.assert_array_equal(x.compute(), VALUES)


def test_opening_an_array_is_retried(server):
    server.failures = {"/data/plain/zarr.json": [503]}
    assert da.from_zarr(f"{server.url}/data/plain").shape == VALUES.shape


# Since 2027.1, fsspec itself makes four attempts for each of ours.
@pytest.mark.parametrize(("status", "requests"), [(503, (3, 12)), (403, (1,))])
def test_a_lasting_failure_raises_after_a_bounded_number_of_requests(server, status, requests):
    server.failures = {"/data/plain/c/0/0": [status] * 20}
    with pytest.raises(aiohttp.ClientResponseError, match=f"{status}.*c/0/0"):
        da.from_zarr(f"{server.url}/data/plain")[0, 0].compute()
    assert server.fetched_chunks() in [{"0/0": count} for count in requests]


def test_a_missing_chunk_has_the_fill_value_after_one_request(server):
    server.failures = {"/data/plain/c/0/0": [404]}
    assert np.isnan(da.from_zarr(f"{server.url}/data/plain")[0, 0].compute())
    assert server.fetched_chunks() == {"0/0": 1}


def test_a_temporary_failure_that_is_reported_as_a_missing_file_is_not_a_missing_chunk(server):
    class AsksForSizes(fsspec.get_filesystem_class("http")):
        async def _cat_file(self, url, **settings):
            await self._info(url)  # raises FileNotFoundError from any failure
            return await super()._cat_file(url, **settings)

    system = AsksForSizes(asynchronous=True)
    x = da.from_zarr(zarr.storage.FsspecStore(system, read_only=True, path=f"{server.url}/data/plain"))
    server.failures = {"/data/plain/c/0/0": [503]}
    assert x[0, 0].compute() == 1
    zarr.core.sync.sync(system._session.close())


@pytest.mark.slow
@pytest.mark.requires(package="s3fs")
@pytest.mark.parametrize("status", [500, 503, "cut"])
@pytest.mark.parametrize("name", ["plain", "sharded"])
def test_a_temporary_failure_of_s3_is_retried(server, name, status, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    no_retries = {"retries": {"total_max_attempts": 1}}
    options = {"endpoint_url": server.url, "key": "dummy", "secret": "dummy", "config_kwargs": no_retries}
    x = da.from_zarr(f"s3://data/{name}", storage_options=options, zarr_format=3)
    server.failures = {f"/data/{name}/c/0/0": [status] * 2}
    np.testing.assert_array_equal(x[:2].compute(), VALUES[:2])
    assert not any(server.failures.values())


def test_a_temporary_failure_is_not_a_missing_chunk_even_if_the_store_allows_its_class(server):
    url = f"{server.url}/data/plain"
    x = da.from_zarr(zarr.storage.FsspecStore.from_url(url, read_only=True, allowed_exceptions=(Exception,)))
    server.failures = {"/data/plain/c/0/0": [503]}
    assert x[0, 0].compute() == 1


SELECTIONS = {
    "strided": (lambda x: x[::6, 5], ["0/1", "3/1", "6/1", "9/1"]),
    "fancy": (lambda x: x[[23, 0, 4], :4], ["0/0", "2/0", "11/0"]),
    "computed first": (lambda x: (x + 1)[::-12, :1], ["5/0", "11/0"]),
    "two selections": (lambda x: x[0, 0] + x[4, 7], ["0/0", "2/1"]),
}


@pytest.mark.parametrize(
    "read", [READERS[0], *(pytest.param(one, marks=pytest.mark.slow) for one in READERS[1:])]
)
@pytest.mark.parametrize("name", SELECTIONS)
def test_only_the_selected_chunks_are_fetched_and_each_once(server, name, read):
    select, keys = SELECTIONS[name]
    np.testing.assert_array_equal(select(read(f"{server.url}/data/plain")).compute(), select(VALUES))
    assert server.fetched_chunks() == dict.fromkeys(keys, 1)


def test_only_the_selected_shards_are_fetched(server):
    x = da.from_zarr(f"{server.url}/data/sharded")
    np.testing.assert_array_equal(x[[0, 1, 8, 9], :4].compute(), VALUES[[0, 1, 8, 9], :4])
    assert server.fetched_chunks() == {"0/0": 1, "4/0": 1}


@pytest.mark.requires(package="h5py")
def test_a_read_of_hdf5_through_a_file_object_is_retried(tmp_path, monkeypatch):
    import h5py  # noqa: PLC0415 - it is optional

    monkeypatch.setattr(remote, "PAUSES", (0, 0))
    failures = []

    class Unreliable(fsspec.implementations.local.LocalFileOpener):
        def readinto(self, buffer):
            if failures:
                raise failures.pop()
            return self.f.readinto(buffer)

    da.to_hdf5(tmp_path / "a.h5", "x", da.from_array(VALUES, 8))
    with Unreliable(str(tmp_path / "a.h5"), "rb") as file, h5py.File(file) as opened:
        x = da.from_array(opened["x"])
        failures.append(ConnectionResetError())
        np.testing.assert_array_equal(x.compute(), VALUES)
    assert not failures


def test_a_source_of_the_user_is_not_retried():
    calls = []

    class Source:
        shape, dtype = (4,), np.dtype(float)

        def __getitem__(self, part):
            calls.append(part)
            raise ConnectionResetError

    with pytest.raises(ConnectionResetError):
        da.from_array(Source()).compute()
    assert len(calls) == 1
