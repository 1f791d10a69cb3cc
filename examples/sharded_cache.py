"""A cache that keeps each value on two of its servers, and never returns a stale one: ``python sharded_cache.py``.

A ring follows the service that the servers register with. An invalidation cannot reach every copy, because a server
may be away, and return later with its old values. So the cluster stores a version, and only copies of that version count.
"""

import http.client
import http.server
import multiprocessing
import threading
import time
import urllib.parse
import uuid
import zlib

import coterie

COPIES = 2
CAPACITY = 10_000  # values on each server
VERSIONS = 4096  # keys share this many versions, so that the cluster's data stays small


class Cache:
    def __init__(self, client):
        self.kv = client.kv
        self.ring = coterie.ConsistentHash(client.service("cache"))

    def get(self, key, load):
        """Return the bytes of ``load(key)``, from the cache if possible."""
        # Read the version before loading. If the source changes in between, the copies get an outdated version.
        version = self.kv.get(version_key(key), b"first").decode()
        path = f"/{version}/{urllib.parse.quote(key)}"
        try:
            servers = self.ring.get_n(key, COPIES)
        except coterie.EmptyRingError:
            servers = []
        copies = {server: request(server, "GET", path) for server in servers}
        value = next((copy for copy in copies.values() if copy is not None), None)
        if value is None:
            value = load(key)
        for server, copy in copies.items():
            if copy is None:
                request(server, "PUT", path, value)
        return value

    def invalidate(self, key):
        """Call this after the source has changed. Once it returns, no process gets an earlier value."""
        self.kv[version_key(key)] = uuid.uuid4().hex


def version_key(key):
    return f"cache-versions/{zlib.crc32(key.encode()) % VERSIONS}"


def request(server, method, path, body=None):
    """Return the body of the response, or None if the server has no such value or does not answer."""
    connection = http.client.HTTPConnection(server, timeout=2)
    try:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.read() if response.status == 200 else None
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def serve(url, secret):
    """Run a cache server. When it is full, it drops its oldest value."""
    values = {}
    lock = threading.Lock()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            value = values.get(self.path)
            self.respond(404 if value is None else 200, value or b"")

        def do_PUT(self):
            length = int(self.headers["Content-Length"])
            value = self.rfile.read(length)
            if len(value) < length:  # the sender has died
                return
            with lock:
                values[self.path] = value
                if len(values) > CAPACITY:
                    del values[next(iter(values))]
            self.respond(200, b"")

        def respond(self, status, body):
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    with server, coterie.connect(url, secret=secret) as client:
        client.service("cache").register(f"127.0.0.1:{server.server_port}")
        server.serve_forever()


def main():
    database = {f"user:{number}": b"old" for number in range(100)}

    def read_all(title):
        loaded = []

        def load(key):
            loaded.append(key)
            return database[key]

        is_current = all(cache.get(key, load) == value for key, value in database.items())
        print(f"{title}: {len(loaded)} loaded, all current: {is_current}")

    with coterie.Cluster(3) as cluster, cluster.connect() as client:
        cache = Cache(client)
        context = multiprocessing.get_context("spawn")
        servers = [context.Process(target=serve, args=(cluster.url, cluster.secret)) for _ in range(3)]
        for server in servers:
            server.start()
        try:
            while len(cache.ring) < len(servers):
                time.sleep(0.05)
            read_all("at first")
            servers[0].kill()
            read_all("after a server has died")
            database["user:7"] = b"new"
            cache.invalidate("user:7")
            read_all("after a change")
        finally:
            for server in servers:
                server.kill()


if __name__ == "__main__":
    main()
