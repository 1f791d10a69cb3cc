"""Members: what a program may rely on when processes are killed, paused or forked, and when they end."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

import coterie
import coterie.aio
from coterie import Cluster, ConfigError, Member, QuotaError, StoppedError, UnavailableError
from support.ports import free_ports
from support.programs import output_of, run_python
from support.systems import is_private
from support.waiting import TIMEOUT, eventually, is_running


@pytest.fixture(params=[False, True], ids=["threads", "processes"])
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with Cluster(3, processes=request.param) as cluster:
        yield cluster


def leader_of(cluster: Cluster) -> int:
    return cluster.wait_for_leader(TIMEOUT)


@pytest.mark.slow
def test_a_client_reads_the_writes_of_another(cluster: Cluster) -> None:
    with cluster.connect() as one, cluster.connect() as two:
        one.kv["colour"] = "green"
        assert two.kv["colour"] == b"green"
        assert sorted(member.name for member in two.members) == list(cluster.names)
        assert two.status().leader == next(member.id for member in one.members if member.leads)


@pytest.mark.slow
def test_a_new_cluster_outlives_its_first_leader_at_once() -> None:
    for _ in range(5):
        with Cluster(3) as cluster:
            cluster.kill(cluster.leader)
            with cluster.connect(timeout=TIMEOUT) as client:
                client.kv["x"] = "1"
                assert client.kv["x"] == b"1"


@pytest.mark.slow
def test_slow_interpreters_do_not_use_up_the_time_for_the_first_election(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import time; time.sleep(10)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with Cluster(3, processes=True, timeout=10) as cluster:
        assert cluster.wait_for_leader(TIMEOUT) in range(3)


@pytest.mark.slow
def test_nothing_that_was_acknowledged_is_lost_when_leaders_are_killed(cluster: Cluster) -> None:
    with cluster.connect(timeout=TIMEOUT) as client:
        for number in range(3):
            client.kv[f"before {number}"] = str(number)
            leader = leader_of(cluster)
            cluster.kill(leader)
            client.kv[f"after {number}"] = str(number)
            cluster.restart(leader)
        for number in range(3):
            assert client.kv[f"before {number}"] == client.kv[f"after {number}"] == str(number).encode()


def test_put_many_has_the_effects_of_single_puts() -> None:
    with Cluster(1) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        first, entries = client.kv.put("first", "") + 1, cluster.member(0).status().committed
        items = [(f"key {number % 150}", str(number).zfill(500)) for number in range(300)]
        items[200] = ("large", "x" * 1_000_000)
        assert client.kv.put_many(items) == first + 299
        assert cluster.member(0).status().committed - entries < 100
        latest = {key.encode(): (value.encode(), first + at) for at, (key, value) in enumerate(items)}
        stored = client.kv.range(start="key")
        assert {entry.key: (entry.value, entry.mod_revision) for entry in stored} == latest
        with pytest.raises(coterie.RequestError, match="empty"):
            client.kv.put_many({"a": "1", "": "2", "b": "3", "too large": bytes(2 << 20)})
        assert (client.kv["a"], client.kv["b"]) == (b"1", b"3")


@pytest.mark.slow
def test_an_event_loop_frees_the_descriptors_of_clients_that_were_dropped() -> None:
    async def main() -> None:
        before = psutil.Process().num_fds()
        for _ in range(50):
            await coterie.aio.connect("memory:").kv.get("a")
        gc.collect()
        async with asyncio.timeout(TIMEOUT):
            while psutil.Process().num_fds() >= before + 50:
                await asyncio.sleep(0.05)

    asyncio.run(main())


def test_a_task_that_blocks_its_event_loop_does_not_hold_up_the_requests_of_other_tasks() -> None:
    async def main(cluster: Cluster, observer: coterie.client.Client) -> None:
        async with coterie.aio.connect(cluster.url, secret=cluster.secret, timeout=TIMEOUT) as client:

            async def write() -> None:
                await client.kv.put("a", "")
                await client.kv.put("next", "")

            async def block() -> None:
                await client.kv.put("b", "")
                eventually(lambda: "next" in observer.kv)

            await client.kv.put("first", "")
            both = asyncio.gather(write(), block())
            await asyncio.sleep(0)
            # Both answers wait for the loop, which then wakes the two tasks together.
            eventually(lambda: "b" in observer.kv)
            await both

    with Cluster(1) as cluster, cluster.connect(timeout=TIMEOUT) as observer:
        asyncio.run(main(cluster, observer))


@pytest.mark.slow
def test_a_cluster_that_is_killed_as_a_whole_comes_back_with_everything(cluster: Cluster) -> None:
    with cluster.connect(timeout=TIMEOUT) as client:
        client.kv.put_many({f"key {number}": str(number) for number in range(500)})
        for number in range(3):
            cluster.kill(number)
        for number in range(3):
            cluster.restart(number)
        assert client.kv["key 499"] == b"499"
        assert len(client.kv.range("key ")) == 500


@pytest.mark.slow
def test_a_minority_acknowledges_nothing(cluster: Cluster) -> None:
    with cluster.connect() as client:
        client.kv["x"] = "1"
        leader = leader_of(cluster)
        for number in range(3):
            if number != leader:
                cluster.kill(number)
        with pytest.raises((UnavailableError, coterie.UnknownOutcomeError)):
            client.kv.put("x", "2", timeout=0.5)
        cluster.restart((leader + 1) % 3)
        client.kv.put("x", "3", timeout=TIMEOUT)
        assert client.kv["x"] == b"3"


@pytest.mark.slow
def test_a_partitioned_leader_is_replaced_and_its_clients_go_on(cluster: Cluster) -> None:
    with cluster.connect(timeout=TIMEOUT) as client:
        client.kv["x"] = "1"
        leader = leader_of(cluster)
        cluster.isolate(leader)
        client.kv["x"] = "2"
        cluster.heal()
        assert client.kv["x"] == b"2"


@pytest.mark.slow
@pytest.mark.parametrize(
    "steps",
    [
        "kill 0, partition, restart 0",
        "partition, stop 0, kill 1, restart 1, restart 0",
        "kill 0, kill 1, partition, restart 0, restart 1",
        "pause 0, partition, resume 0, kill 1, restart 1",
        "pause 0, pause 1, partition, resume 1, resume 0",
    ],
)
def test_a_partition_lasts_until_it_is_healed(steps: str) -> None:
    processes = "pause" in steps
    with Cluster(2, processes=processes) as cluster:
        for verb, *number in map(str.split, steps.split(", ")):
            if verb == "partition":
                cluster.isolate(1)
            else:
                getattr(cluster, verb)(int(*number))
        with (
            pytest.raises((UnavailableError, coterie.UnknownOutcomeError)),
            cluster.connect(timeout=2) as client,
        ):
            client.kv["x"] = "1"
        # Healing, too, reaches a member in any state.
        (cluster.pause if processes else cluster.kill)(0)
        cluster.heal()
        (cluster.resume if processes else cluster.restart)(0)
        with cluster.connect(timeout=TIMEOUT) as client:
            client.kv["x"] = "2"
            assert client.kv["x"] == b"2"


@pytest.mark.slow
def test_a_partition_takes_groups_of_members() -> None:
    with Cluster(3) as cluster:
        for groups, links in [
            (([0],), {(0, 1), (0, 2)}),
            (({0, 2},), {(0, 1), (1, 2)}),
            (([0], [cluster.names[2]]), {(0, 2)}),
            ((cluster.names[1], 2), {(1, 2)}),
            (([0, 1], [1]), {(0, 1)}),
        ]:
            cluster.partition(*groups)
            assert cluster._cuts == links | {(other, one) for one, other in links}
            cluster.heal()
        old = leader_of(cluster)
        cluster.partition([old])
        eventually(lambda: cluster.leader not in (old, None), "the others elect no leader")


@pytest.mark.slow
def test_a_lock_is_exclusive_and_free_when_its_holder_dies() -> None:
    with Cluster(3) as cluster, cluster.connect() as client:
        program = f"""
import coterie, time
client = coterie.connect({cluster.url!r}, secret={cluster.secret!r})
lock = client.lock("door")
lock.acquire()
print(lock.token, flush=True)
time.sleep(600)
"""
        with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as holder:
            assert holder.stdout is not None
            token = int(holder.stdout.readline())
            lock = client.lock("door")
            assert not lock.acquire(timeout=0.1)
            holder.kill()
            begun = time.monotonic()
            assert lock.acquire(timeout=TIMEOUT)
            assert time.monotonic() - begun < 5, "long before the time to live is over"
            assert lock.token is not None
            assert lock.token > token
            lock.release()


@pytest.mark.slow
def test_a_lock_section_is_exclusive_while_leaders_are_killed() -> None:
    inside, seen, problems = [0], [0], []

    def work(client: coterie.client.Client) -> None:
        for _ in range(10):
            with client.lock("door", timeout=TIMEOUT):
                inside[0] += 1
                if inside[0] != 1:
                    problems.append("two at once")
                seen[0] += 1
                time.sleep(0.002)
                inside[0] -= 1

    with Cluster(3) as cluster:
        clients = [cluster.connect(timeout=TIMEOUT) for _ in range(4)]
        threads = [threading.Thread(target=work, args=(client,)) for client in clients]
        for thread in threads:
            thread.start()
        for _ in range(2):
            time.sleep(0.1)
            leader = leader_of(cluster)
            cluster.kill(leader)
            cluster.restart(leader)
        for thread in threads:
            thread.join(TIMEOUT * 2)
        for client in clients:
            client.close()
    assert not problems
    assert seen[0] == 40


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_paused_leader_comes_back_as_a_follower() -> None:
    with Cluster(3, processes=True) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        client.kv["x"] = "1"
        leader = leader_of(cluster)
        cluster.pause(leader)
        client.kv["x"] = "2"
        assert leader_of(cluster) != leader
        cluster.resume(leader)
        assert client.kv["x"] == b"2"


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_lock_is_kept_while_a_paused_leader_is_replaced() -> None:
    with (
        Cluster(3, processes=True) as cluster,
        cluster.connect(timeout=TIMEOUT) as holder,
        cluster.connect(timeout=TIMEOUT) as other,
        holder.lock("door", ttl=5.0) as lock,
    ):
        leader = leader_of(cluster)
        cluster.pause(leader)
        assert not other.lock("door").acquire(timeout=3.0), "it is held"
        assert not lock.lost.is_set()
        cluster.resume(leader)
        assert not other.lock("door").acquire(timeout=3.0), (
            "it is held, though its first time to live is over"
        )
        assert not lock.lost.is_set()


@pytest.mark.slow
def test_an_idle_client_stays_connected() -> None:
    with Cluster(3) as cluster, cluster.connect() as client:
        client.kv["x"] = "1"
        with client.lock("door", ttl=1.0) as lock, client.watch("w/") as watch:
            time.sleep(21)  # a connection is closed after 20 s of silence
            assert not lock.lost.is_set()
            assert client.kv.get("x", timeout=0.5) == b"1"
            client.kv["w/1"] = "2"
            assert next(iter(watch)).entry.value == b"2"


@pytest.mark.slow
def test_killing_the_leader_raises_if_there_is_none(cluster: Cluster) -> None:
    cluster.kill(cluster.leader)
    cluster.kill(leader_of(cluster))
    # One of three members cannot lead, but may say for a moment that it still does.
    eventually(lambda: cluster.leader is None)
    with pytest.raises(UnavailableError, match="wait_for_leader"):
        cluster.kill(cluster.leader)


@pytest.mark.slow
def test_a_member_is_named_by_its_name_its_id_or_as_it_is_listed() -> None:
    with coterie.Cluster(3) as cluster, cluster.connect() as client:
        member = next(member for member in client.members if member.name == "n2")
        for name in (member, member.id, f"{member.id:016x}", "n2"):
            client.members.demote(name)
            client.members.promote(name)
        client.members.transfer(member.id)
        assert client.members.leader().name == "n2"
        cluster.kill(client.members.leader())
        cluster.restart("n2")
        assert cluster.member("n2").name == cluster.member(2).name
        with pytest.raises(ConfigError, match="there are n0, n1, n2"):
            cluster.kill("n9")


def test_using_a_closed_object_raises() -> None:
    with Cluster(1) as cluster:
        member = cluster.member(0)
        assert member.role == "leader"
    for ask in (lambda: member.role, member.wait_for_leader):
        with pytest.raises(StoppedError, match="the member 'n0' is closed"):
            ask()
    for call in (cluster.restart, cluster.kill, cluster.member):
        with pytest.raises(StoppedError, match="the cluster is closed"):
            call(0)


@pytest.mark.slow
def test_a_planned_restart_of_each_member_costs_no_lock(cluster: Cluster) -> None:
    with contextlib.ExitStack() as clients:
        # A grace of 0: a lock is lost as soon as its client has no connection.
        url = cluster.url
        locks = [
            clients.enter_context(coterie.connect(url, secret=cluster.secret, grace=0)).lock(f"job/{number}")
            for number in range(5)
        ]
        assert all(lock.acquire() for lock in locks)
        for number in range(3):
            cluster.stop(number)
            cluster.restart(number)
            cluster.wait_for_leader()
        assert [lock.lost.is_set() for lock in locks] == [False] * 5


@pytest.mark.slow
def test_members_find_each_other_when_all_have_moved(tmp_path: Path) -> None:
    for value in ("here", "there"):
        peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
        with contextlib.ExitStack() as members:
            first, *_ = [
                members.enter_context(
                    coterie.Member(name, listen=peers[name], peers=peers, data_dir=tmp_path / name)
                )
                for name in peers
            ]
            first.wait_for_leader()
            known = first.kv.get("place")
            first.kv["place"] = value
        assert known == (b"here" if value == "there" else None)


@pytest.mark.slow
def test_a_watch_misses_nothing_when_its_member_is_killed() -> None:
    with Cluster(3) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        heard: list[bytes] = []
        with client.watch("w/") as watch:
            thread = threading.Thread(target=lambda: heard.extend(e.entry.value for e in take(watch, 30)))
            thread.start()
            for number in range(30):
                client.kv.put(f"w/{number % 3}", str(number))
                if number in {10, 20}:
                    leader = leader_of(cluster)
                    cluster.kill(leader)
                    cluster.restart(leader)
            thread.join(TIMEOUT)
        assert heard == [str(number).encode() for number in range(30)]


def take(watch: coterie.client.Watch, count: int) -> list[coterie.client.Event]:
    events: list[coterie.client.Event] = []
    for event in watch:
        events.append(event)
        if len(events) == count:
            break
    return events


@pytest.mark.slow
def test_reads_under_a_lease_are_never_stale() -> None:
    with Cluster(3, read_lease=0.1) as cluster:
        leader = cluster.member(leader_of(cluster))
        for number in range(200):
            leader.kv["x"] = str(number)
            assert leader.kv["x"] == str(number).encode()
        follower = cluster.member((cluster.leader + 1) % 3)  # type: ignore[operator]
        assert follower.kv["x"] == b"199"


@pytest.mark.slow
def test_a_member_is_added_promoted_and_removed_while_it_serves(tmp_path: Path) -> None:
    with Cluster(3) as cluster:
        leader = cluster.member(leader_of(cluster))
        follower = cluster.member((cluster.leader + 1) % 3)  # type: ignore[operator]
        leader.kv["x"] = "1"
        known = {member.name: member.address for member in leader.members} | {"late": "127.0.0.1:0"}
        with Member(
            "late", listen="127.0.0.1:0", peers=known, data_dir=tmp_path / "late", secret=cluster.secret
        ) as late:
            follower.add("late", late.address)  # the call finds the leader
            leader.promote("late", timeout=TIMEOUT)
            assert late.kv["x"] == b"1"
            assert sorted(m.name for m in leader.members if m.vote) == ["late", "n0", "n1", "n2"]
            leader.remove("late")
            assert sorted(member.name for member in leader.members) == ["n0", "n1", "n2"]


def test_a_directory_has_one_member(tmp_path: Path) -> None:
    with (
        Member("a", listen="127.0.0.1:0", data_dir=tmp_path),
        pytest.raises(ConfigError, match=str(os.getpid())),
    ):
        Member("a", listen="127.0.0.1:0", data_dir=tmp_path)
    card = json.loads((tmp_path / "member.json").read_text())
    assert card["name"] == "a"
    assert is_private(tmp_path / "wal")


def test_a_setting_that_makes_no_sense_is_refused_before_anything_is_started(tmp_path: Path) -> None:
    directory = tmp_path / "a"
    for settings, complaint in [
        ({"listen": "here"}, "host:port"),
        ({"listen": "0.0.0.0:0"}, "tls"),
        ({"peers": {"b": "127.0.0.1:1"}}, "must also contain this member"),
        ({"role": "boss"}, "voter"),
        ({"secret": b"short"}, "16 bytes"),
        ({"election_timeout": 0.0}, "positive"),
    ]:
        with pytest.raises(ConfigError, match=complaint):
            Member("a", **{"listen": "127.0.0.1:0", "data_dir": directory, **settings})  # type: ignore[arg-type]
    assert not directory.exists() or not any(directory.rglob("*.wal"))


def test_a_client_without_the_secret_is_refused() -> None:
    with Cluster(1) as cluster:
        stranger = coterie.connect(cluster.url, secret=b"quite another secret")
        with stranger, pytest.raises(coterie.AuthError):
            stranger.kv.get("x")
        eventually(lambda: cluster.member(0)._member.status()["network"]["strangers"] >= 1)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["", "os._exit(0)", "sys.exit(3)", "raise RuntimeError"])
def test_an_interpreter_ends_with_a_member_alive(end: str, tmp_path: Path) -> None:
    program = f"""
import os, sys, coterie
member = coterie.Member("a", listen="127.0.0.1:0", data_dir={str(tmp_path)!r})
member.kv["x"] = "1"
lock = member.lock("door"); lock.acquire()
{end}
"""
    done = run_python("-c", program, timeout=TIMEOUT)
    assert done.returncode == {"": 0, "os._exit(0)": 0, "sys.exit(3)": 3, "raise RuntimeError": 1}[end]
    assert "panicked" not in done.stderr
    with Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        assert member.kv["x"] == b"1"


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_forked_child_does_not_affect_the_member() -> None:
    with Cluster(3) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        client.kv["x"] = "1"
        member = cluster.member(leader_of(cluster))
        reads, writes = os.pipe()
        child = os.fork()
        if child == 0:
            try:
                member.kv.get("x")
                said = "it answered"
            except StoppedError:
                said = "stopped"
            os.write(writes, said.encode())
            time.sleep(600)
        try:
            assert os.read(reads, 100) == b"stopped"
            assert client.kv["x"] == b"1", "and the parent's members serve on"
            # The child does not hold the killed member's sockets open, so the other members notice at once.
            leader = leader_of(cluster)
            cluster.kill(leader)
            begun = time.monotonic()
            client.kv["x"] = "2"
            assert time.monotonic() - begun < 5
            cluster.restart(leader)  # the child holds neither the member's folder nor its port
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)


@pytest.mark.slow
@pytest.mark.unix("tools")
def test_no_member_outlives_the_program_that_made_the_cluster() -> None:
    program = """
import coterie, os, signal
cluster = coterie.Cluster(3, processes=True)
print(*[cluster.pid(number) for number in range(3)], flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""
    done = run_python("-c", program, timeout=TIMEOUT)
    pids = [int(pid) for pid in done.stdout.split()]
    assert len(pids) == 3
    eventually(lambda: not any(map(is_running, pids)), "orphans")


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_the_commands_run_a_member_and_show_its_status(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory() as state:
        environment = dict(os.environ, XDG_STATE_HOME=state)
        command = [sys.executable, "-m", "coterie"]
        served = subprocess.Popen(
            [*command, "member", "a", "--data-dir", str(tmp_path / "a"), "--listen", "127.0.0.1:0"],
            stdout=subprocess.PIPE,
            env=environment,
            text=True,
        )
        assert served.stdout is not None
        address = served.stdout.readline().split()[-1]
        output = subprocess.run(
            [*command, "status", f"coterie://{address}", "--json"],
            env=environment,
            capture_output=True,
            text=True,
            check=True,
            timeout=TIMEOUT,
        )
        document = json.loads(output.stdout)
        [member] = document["members"]
        assert (member["name"], member["address"], member["leads"]) == ("a", address, True)
        assert int(member["id_hex"], 16) == member["id"] == int(document["status"]["leader_hex"], 16)
        served.send_signal(signal.SIGTERM)
        assert served.wait(TIMEOUT) == 0
        wrong = subprocess.run(
            [*command, "status", f"coterie://{address}", "--timeout", "0.2"],
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT,
        )
        served.stdout.close()
        assert wrong.returncode == 1
        assert "coterie status: " in wrong.stderr


@pytest.mark.slow
def test_the_status_without_a_majority_shows_which_members_answer() -> None:
    with Cluster(3) as cluster:
        cluster.member(leader_of(cluster)).kv["x"] = "1"
        for number in range(3):
            cluster.kill(number)
        cluster.restart(0)  # it waits for a leader before it applies its log
        command = ["-m", "coterie", "status", cluster.url, "--timeout", "1"]
        secret = ["--secret-file", str(cluster._directory / "secret")]
        output = run_python(*command, *secret, timeout=TIMEOUT)
    assert output.returncode != 0
    log = {line.split()[0]: line for line in output.stdout.splitlines()}
    assert re.search(r"answers, has [1-9]\d* entries$", log["n0"])
    assert log["n1"].endswith("no answer")
    assert log["n2"].endswith("no answer")
    assert "no majority" in output.stderr


@pytest.mark.slow
def test_the_status_says_how_far_each_member_is() -> None:
    with Cluster(3) as cluster:
        cluster.member(leader_of(cluster)).kv["x"] = "1"
        command = ["-m", "coterie", "status", cluster.url]
        command += ["--secret-file", str(cluster._directory / "secret")]

        def progress() -> list[str]:
            output = output_of(*command, timeout=TIMEOUT)
            return [line.split("  ")[-1].strip() for line in output.splitlines()[1:4]]

        eventually(lambda: progress() == ["up to date"] * 3)
        with cluster.connect() as client, client.lock("not a key"):
            output = output_of(*command).splitlines()
        assert [line.split()[0] for line in output[1:4]] == ["n0", "n1", "n2"]
        assert ": 1 key, " in output[4]
        checked = run_python(*command, "--check")
        assert (checked.returncode, checked.stderr) == (0, "")
        gone = leader_of(cluster)
        cluster.kill(gone)
        eventually(lambda: sorted(progress()) == ["no answer", "up to date", "up to date"])
        checked = run_python(*command, "--check")
        assert (checked.returncode, checked.stderr) == (1, f"coterie status: no answer from n{gone}\n")


@pytest.mark.slow
@pytest.mark.parametrize("follows", [False, True], ids=["asked at the leader", "asked at a follower"])
def test_any_client_can_change_the_membership(follows: bool) -> None:
    with Cluster(3) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        leader = leader_of(cluster)
        asked = cluster.member((leader + 1) % 3).members if follows else client.members
        gone = cluster.names[(leader + 2) % 3]
        asked.remove(gone)
        eventually(lambda: gone not in {member.name for member in client.members})
        heir = cluster.names[(leader + 1) % 3]
        asked.transfer(heir)
        eventually(lambda: cluster.names[leader_of(cluster)] == heir)
        with pytest.raises(ConfigError, match="no member is named 'nobody'; there are n"):
            asked.promote("nobody")


def test_a_client_for_event_loops_changes_members_as_well() -> None:
    async def change(cluster: Cluster) -> list[int | None]:
        async with coterie.aio.connect(cluster.url, secret=cluster.secret, timeout=TIMEOUT) as client:
            other = next(member.name for member in await client.members.list() if not member.leads)
            votes = []
            for act in (client.members.demote, client.members.promote):
                await act(other)
                leader = cluster.member(cluster.wait_for_leader())
                votes += [member.vote for member in leader.members if member.name == other]
            return votes

    with Cluster(3) as cluster:
        assert asyncio.run(change(cluster)) == [None, 1]


def fill(member: Member) -> None:
    for number in range(100):
        member.kv[f"key {number}"] = b"x" * 1000


def test_a_member_warns_once_that_its_store_is_full(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=20_000) as member:
        for _ in range(3):
            with pytest.raises(QuotaError):
                fill(member)
        eventually(lambda: "of 20000 bytes" in caplog.text)
    assert caplog.text.count("refuses writes") == 1


@pytest.mark.slow
def test_the_command_has_the_settings_of_a_member_and_exits_cleanly_on_a_signal(
    tmp_path: Path,
) -> None:
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef")
    command = [sys.executable, "-m", "coterie", "member", "a", "--listen", "127.0.0.1:0"]
    command += ["--data-dir", str(tmp_path / "a"), "--secret-file", str(secret)]
    command += ["--quota", "20000", "--grace", "none", "--history", "none", "--heartbeat-interval", "0.1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as member:
        assert member.stdout is not None
        address = member.stdout.readline().split()[-1]
        with coterie.connect(f"coterie://{address}", secret=secret, timeout=TIMEOUT) as client:
            client.kv["small"] = "fits"
            with pytest.raises(QuotaError):
                client.kv["large"] = b"x" * 20_000
        member.terminate()
        assert member.wait(TIMEOUT) == 0


@pytest.mark.slow
def test_leadership_can_be_transferred_also_to_the_leader(cluster: Cluster) -> None:
    with cluster.connect(timeout=TIMEOUT) as client:
        for _ in range(3):
            for name in cluster.names:
                client.members.transfer(name)
                client.members.transfer(name)
                assert cluster.names[leader_of(cluster)] == name


def test_members_that_were_started_separately_report_that_they_form_no_cluster(tmp_path: Path) -> None:
    secret = b"s" * 32
    addresses = {}
    for name in "ab":  # the first time without their peers in the settings
        with Member(name, listen="127.0.0.1:0", data_dir=tmp_path / name, secret=secret) as member:
            addresses[name] = member.address
            member.kv["whose"] = name
    settings = {"peers": addresses, "secret": secret, "timeout": TIMEOUT}
    reason = r"cluster of its own.*so is .a. at.*client\.members\.add"
    with Member("a", listen=addresses["a"], data_dir=tmp_path / "a", **settings) as first:
        assert first.kv["whose"] == b"a"
        # Requests before, during and after the member's end all get the reason.
        for _ in range(10):
            with Member("b", listen=addresses["b"], data_dir=tmp_path / "b", **settings) as second:
                for _ in range(20):
                    with pytest.raises(StoppedError, match=reason):
                        second.kv["whose"]
        assert first.kv["whose"] == b"a", "what is there goes on"


def test_a_report_counts_watches_connections_memory_and_the_latency_of_requests() -> None:
    with Cluster(1) as cluster, cluster.connect(timeout=TIMEOUT) as client:

        def report() -> dict[str, Any]:
            return json.loads(client._core.report(0, TIMEOUT))

        first = client.kv.put("key", "value") + 1
        before = report()["latency"]
        with client.watch("key", first) as watch:
            for _ in range(3):
                client.kv.put("key", client.kv["key"])
            assert watch.next_batch(TIMEOUT)
            now = report()
        assert (now["watches"], now["connections"]) == (1, 1)
        assert sys.platform != "linux" or now["resident_bytes"] > 1 << 20
        for kind in ("read", "write"):
            counts = now["latency"][kind]["counts"]
            assert len(counts) == len(before["bounds"]) + 1
            assert sum(counts) == sum(before[kind]["counts"]) + 3
            assert now["latency"][kind]["sum"] > before[kind]["sum"]


@pytest.mark.slow
@pytest.mark.parametrize("asked", ["a client", "the leader", "a follower"])
def test_the_leader_can_be_removed(asked: str) -> None:
    with Cluster(3) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        leader = leader_of(cluster)
        follower = cluster.member((leader + 1) % 3)
        follower.kv.put("a", "1", timeout=TIMEOUT)
        members = {"a client": client, "the leader": cluster.member(leader), "a follower": follower}[
            asked
        ].members
        members.remove(cluster.names[leader], timeout=TIMEOUT)
        eventually(lambda: cluster.names[leader] not in {member.name for member in follower.members})
        assert follower.kv.get("a", timeout=TIMEOUT) == b"1"
