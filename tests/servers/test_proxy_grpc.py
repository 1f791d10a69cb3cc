"""A real gRPC call through a TCP proxy, with and without TLS on either side."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from coterie.__main__ import main
from coterie.balance import Proxy
from support.waiting import TIMEOUT

grpc = pytest.importorskip("grpc", reason="grpcio comes with Ray, which some versions of Python lack")


@pytest.mark.parametrize("client_tls", [False, True])
@pytest.mark.parametrize("backend_tls", [False, True])
def test_a_grpc_call_passes_through_the_proxy(tmp_path: Path, *, client_tls: bool, backend_tls: bool) -> None:
    main(["certs", str(tmp_path), "web"])
    certificate, key, authority = (tmp_path / f"{name}.pem" for name in ("web", "web-key", "authority"))
    settings: dict[str, Any] = {"certificate": certificate, "key": key} if client_tls else {}
    echo = grpc.unary_unary_rpc_method_handler(lambda request, _: request)
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("test", {"echo": echo})])
        if backend_tls:
            identity = grpc.ssl_server_credentials([(key.read_bytes(), certificate.read_bytes())])
            backend = f"https://127.0.0.1:{server.add_secure_port('127.0.0.1:0', identity)}"
            settings |= {"authorities": authority, "backend_alpn": None if client_tls else "h2"}
        else:
            backend = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        try:
            with Proxy("127.0.0.1:0", [backend], tcp=True, connect_timeout=TIMEOUT, **settings) as proxy:
                options = [("grpc.enable_http_proxy", 0)]
                trust = grpc.ssl_channel_credentials(authority.read_bytes())
                with (
                    grpc.secure_channel(proxy.address, trust, options)
                    if client_tls
                    else grpc.insecure_channel(proxy.address, options)
                ) as channel:
                    assert channel.unary_unary("/test/echo")(b"hello", timeout=TIMEOUT) == b"hello"
        finally:
            server.stop(None).wait()
