"""Members inside web services, and members and proxies in event loops."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.aio
from support.ports import free_ports
from support.programs import read_program, run_python
from support.waiting import TIMEOUT, eventually

SECRET = b"a secret of some length"


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_forked_child_takes_over_when_its_parent_is_killed(tmp_path: Path) -> None:
    program = f"""
import os, coterie
client = coterie.embed("a", listen="{free_addresses(1)[0]}", data_dir="data", secret={SECRET}, timeout=60)
client.kv["color"] = "red"
reader, writer = os.pipe()
if os.fork():
    os.kill(os.getpid(), 9)
os.close(writer), os.read(reader, 1)
print(client.kv["color"])
"""
    done = run_python("-Wignore::DeprecationWarning", "-c", program, cwd=tmp_path, timeout=2 * TIMEOUT)
    assert done.stdout == "b'red'\n", done.stderr


@pytest.mark.slow
def test_three_machines_form_a_cluster_and_hand_their_members_over(tmp_path: Path) -> None:
    peers = dict(zip("abc", free_addresses(3), strict=True))

    def worker(name: str) -> coterie.client.Client:
        return coterie.embed(
            name, listen=peers[name], peers=peers, data_dir=tmp_path / name, secret=SECRET, timeout=TIMEOUT
        )

    with contextlib.ExitStack() as stack:
        first, second = ([stack.enter_context(worker(name)) for name in peers] for _ in range(2))
        first[0].kv["color"] = "red"
        for client in first:
            client.close()
        assert [client.kv["color"] for client in second] == [b"red"] * 3
        pickled = pickle.dumps(first[0])
        with pickle.loads(pickled) as plain:
            assert (type(plain), plain.kv["color"]) == (coterie.client.Client, b"red")


@pytest.mark.slow
def test_a_machine_with_a_lost_volume_joins_by_the_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers = dict(zip("abc", free_addresses(3), strict=True))

    def worker(name: str, volume: str) -> coterie.client.Client:
        return coterie.embed(
            name, listen=peers[name], peers=peers, data_dir=tmp_path / volume, secret=SECRET, timeout=TIMEOUT
        )

    with worker("a", "a") as client, worker("b", "b"):
        with worker("c", "lost") as last:
            last.kv["color"] = "red"
            former = {member.id for member in last.members}
        monkeypatch.setenv("COTERIE_JOIN", f"coterie://{peers['a']},{peers['b']}")
        with worker("c", "empty") as last:
            eventually(
                lambda: any(each.id not in former and each.vote is not None for each in client.members)
            )
            assert (last.kv["color"], sorted(each.name for each in client.members)) == (b"red", [*peers])


@pytest.mark.slow
def test_wrong_settings_are_raised_and_a_takeover_that_fails_is_repeated(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(coterie.ConfigError, match="a fixed port"):
        coterie.embed("a", listen="127.0.0.1:0", data_dir=tmp_path)
    options: dict[str, Any] = {"listen": free_addresses(1)[0], "data_dir": tmp_path / "a", "timeout": TIMEOUT}
    with pytest.raises(coterie.ConfigError, match="quota"):
        coterie.embed("a", quota=-1, secret=SECRET, **options)
    (secret := tmp_path / "secret").write_bytes(SECRET)
    with (
        coterie.embed("a", secret=SECRET, **options) as first,
        coterie.embed("a", secret=secret, **options) as second,
    ):
        with pytest.raises(TypeError, match="colour"):
            coterie.embed("a", colour="red", **options)
        second.kv["color"] = "red"
        secret.rename(tmp_path / "away")
        first.close()
        eventually(lambda: "does not run; next attempt" in caplog.text)
        (tmp_path / "away").rename(secret)
        assert second.kv["color"] == b"red"


@pytest.mark.parametrize("method", ["locks", "status", "disarm"])
def test_a_member_that_has_not_started_says_so(tmp_path: Path, method: str) -> None:
    member = coterie.aio.Member("a", listen="127.0.0.1:0", data_dir=tmp_path)
    with pytest.raises(coterie.StoppedError, match="has not started"):
        asyncio.run(getattr(member, method)())


@pytest.mark.slow
def test_members_start_wait_change_and_stop_in_an_event_loop(tmp_path: Path) -> None:
    peers = dict(zip("ab", free_addresses(2), strict=True))
    a, b = (
        coterie.aio.Member(
            name, listen=peers[name], peers=peers, data_dir=tmp_path / name, secret=SECRET, timeout=TIMEOUT
        )
        for name in peers
    )

    async def main() -> None:
        with pytest.raises(coterie.StoppedError, match="has not started"):
            await a.kv.get("color")
        async with a:
            with pytest.raises(coterie.UnavailableError, match=r"no leader after 0\.02 s"):
                await a.wait_for_leader(0.02)
            # The second member could never start if this wait blocked the loop.
            leader, _ = await asyncio.gather(a.wait_for_leader(TIMEOUT), b.start())
            follower = b if leader == "a" else a
            await follower.members.transfer(follower.name)
            await a.kv.put("color", "red")
            assert await b.kv.get("color") == b"red"
            await asyncio.gather(b.wait_closed(), b.close())
        with pytest.raises(coterie.StoppedError, match="is closed"):
            await b

    asyncio.run(main())


@pytest.mark.unix("tools")
def test_the_loop_runs_during_a_start_and_a_cancelled_start_leaves_nothing(tmp_path: Path) -> None:
    # The member waits for its secret, which only the loop can write.
    os.mkfifo(secret := tmp_path / "secret")

    async def main() -> None:
        starting = asyncio.ensure_future(
            coterie.aio.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=secret).start()
        )
        await asyncio.sleep(0)
        starting.cancel()
        await asyncio.sleep(0)
        assert not starting.done()
        secret.write_bytes(SECRET)
        with pytest.raises(asyncio.CancelledError):
            await starting
        async with coterie.aio.Member(
            "a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET
        ) as member:
            with pytest.raises(coterie.ConfigError):
                await coterie.aio.Member("b", listen=member.address, data_dir=tmp_path / "b", secret=SECRET)

    asyncio.run(main())


def test_a_proxy_finishes_the_requests_of_a_backend_in_the_same_loop() -> None:
    async def main() -> None:
        arrived, may_answer = asyncio.Event(), asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"\r\n\r\n")
            arrived.set()
            await may_answer.wait()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            writer.close()

        async with await asyncio.start_server(serve, "127.0.0.1", 0) as backend:
            proxy = await coterie.aio.Proxy(
                "127.0.0.1:0", [f"127.0.0.1:{backend.sockets[0].getsockname()[1]}"], connect_timeout=TIMEOUT
            )
            reader, writer = await asyncio.open_connection(*proxy.address.split(":"))
            writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            await arrived.wait()
            closing = asyncio.ensure_future(proxy.close(TIMEOUT))
            await asyncio.sleep(0)
            assert not closing.done()
            may_answer.set()
            assert (await reader.read()).endswith(b"ok")
            await asyncio.gather(closing, proxy.wait_closed())
            writer.close()
            assert proxy.stats().requests == 1
            with pytest.raises(coterie.StoppedError, match="is closed"):
                await proxy

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending", ["", "loop.create_task(member.close()); loop.run_until_complete(asyncio.sleep(0))"]
)
@pytest.mark.unix("fork")
def test_the_interpreter_exits_cleanly_also_in_a_forked_child_and_during_a_call(
    tmp_path: Path, ending: str
) -> None:
    program = read_program(__file__, "exit_during_call.py")
    done = run_python("-Wignore::DeprecationWarning", "-c", program + ending, cwd=tmp_path, timeout=TIMEOUT)
    assert (done.returncode, done.stdout) == (0, "finished\n"), done.stderr
    assert "panic" not in done.stderr
