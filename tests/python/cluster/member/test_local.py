"""The address ``local:DIRECTORY``: one store for the processes of a machine, with no server to start."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import pickle
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

import coterie
import coterie.aio
from coterie.__main__ import main
from coterie.tasks import Tasks
from support.ports import free_ports
from support.programs import output_of, run_python
from support.systems import IS_WINDOWS
from support.waiting import TIMEOUT, eventually, suspend

# A process that runs each line of its input, and answers each with a line.
SHELL = f"""
import sys, coterie
from coterie._cluster.connect.hosting import never_host
connect = lambda: coterie.connect(sys.argv[1], timeout={TIMEOUT})
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""


class Process(subprocess.Popen[str]):
    def run(self, code: str) -> str:
        print(code, file=self.stdin, flush=True)
        answer = self.stdout.readline()
        assert answer, f"{code} has failed"
        return answer.strip()


@pytest.fixture
def directory(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    return tmp_path / getattr(request, "param", "store")


@pytest.fixture
def container() -> list[str]:
    """The beginning of a command that runs with loopback ports of its own."""
    command = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
    if not shutil.which("unshare") or subprocess.run([*command, "true"], check=False).returncode:
        pytest.skip("needs Linux's network namespaces")
    return command


@pytest.fixture
def url(directory: Path) -> str:
    return f"local:{directory}"


@pytest.fixture
def start(url: str) -> Iterator:
    """A function that starts a process and runs a first line in it."""
    with contextlib.ExitStack() as stack:

        def start(code: str = "client = connect(); client.status()", inside: Sequence[str] = ()) -> Process:
            command = [*inside, sys.executable, "-c", SHELL, url]
            process = stack.enter_context(
                Process(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
            stack.callback(process.kill)
            process.run(code)
            return process

        yield start


def connect(url: str) -> coterie.client.Client:
    return coterie.connect(url, timeout=TIMEOUT)


def host_of(directory: Path) -> int:
    return int((directory / "LOCK").read_text() or 0)


def ports_of(directory: Path) -> list[int]:
    return json.loads((directory / "local.ports").read_text())["ports"]


def take_port(port: int) -> socket.socket:
    """Listen on a port as soon as it is free, and never answer."""
    servers = []

    def is_taken() -> bool:
        with contextlib.suppress(OSError):
            servers.append(socket.create_server(("127.0.0.1", port)))
        return bool(servers)

    eventually(is_taken)
    return servers[0]


@pytest.mark.parametrize("name", ["member.json", "local.ports"])
def test_a_client_connects_while_a_file_is_being_replaced(url: str, directory: Path, name: str) -> None:
    winapi = pytest.importorskip("_winapi", reason="only Windows refuses to open a file while it is renamed")
    with connect(url) as first:
        first.kv.put("color", "blue")
        delete_access, share_all = 0x1_0000, 7  # as a rename opens the file
        handle = winapi.CreateFile(
            str(directory / name), delete_access, share_all, 0, winapi.OPEN_EXISTING, 0, 0
        )
        threading.Timer(0.3, winapi.CloseHandle, [handle]).start()
        with connect(url) as second:
            assert second.kv.get("color") == b"blue"


def test_the_clients_of_a_process_share_a_store_that_outlasts_them(url: str) -> None:
    async def read() -> bytes | None:
        async with coterie.aio.connect(url, timeout=TIMEOUT) as client:
            return await client.kv.get("color")

    earlier_threads = threading.enumerate()
    with connect(url) as first, connect(url) as second, second.lock("door") as lock:
        first.kv["color"] = "red"
        assert not first.lock("door").acquire(blocking=False)
        term = first.status().term
        first.close()
        assert asyncio.run(read()) == b"red"
        assert (second.status().term, lock.lost.is_set()) == (term, False)
    assert "coterie-standby" not in [
        each.name for each in threading.enumerate() if each not in earlier_threads
    ]
    assert asyncio.run(read()) == b"red"


def test_a_path_is_taken_literally_and_fixed_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name = "a b#%20é" + ("" if IS_WINDOWS else "?c=d")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("USERPROFILE" if IS_WINDOWS else "HOME", str(tmp_path))
    monkeypatch.setenv("COTERIE_URL", f"local:~/new/{name}")
    for variable in ("SECRET", "CLUSTER", "TLS_KEY"):  # those of another cluster
        monkeypatch.setenv(f"COTERIE_{variable}", "not for a local store")
    with connect(f"local:new/{name}") as client:
        monkeypatch.chdir(tmp_path / "new")
        client.kv["color"] = "red"
        with pickle.loads(pickle.dumps(client)) as copy, coterie.connect() as third:
            assert copy.kv["color"] == third.kv["color"] == b"red"
        assert main(["status"]) == 0
    assert [each.name for each in Path.cwd().iterdir()] == [name]


@pytest.mark.parametrize(
    ("address", "options", "complaint"),
    [
        ("local:", {}, "must have the form"),
        ("local://store", {}, "must have the form"),
        ("local:store", {"secret": b"a secret of some length"}, "its own secret"),
        ("local:store", {"secret": False}, "its own secret"),
        ("local:store", {"cluster": "other"}, "its own secret"),
        ("local:store", {"timeout": -1}, "timeout"),
        ("local:.", {}, "has other files"),
        ("local:file", {}, "cannot be used"),
    ],
)
def test_a_wrong_address_or_option_creates_nothing(
    address, options, complaint, tmp_path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    with pytest.raises(coterie.ConfigError, match=complaint):
        coterie.connect(address, **options)
    assert [each.name for each in Path.cwd().iterdir()] == ["file"]


@pytest.mark.unix("modes")
def test_only_the_owner_gets_in(url: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory.mkdir()
    directory.chmod(0o777)
    with connect(url) as client:
        client.kv["color"] = "red"
        assert not [each for each in (directory, *directory.iterdir()) if each.stat().st_mode & 0o077]
        for secret in (False, b"a secret of some length"):
            address = f"coterie://127.0.0.1:{ports_of(directory)[0]}"
            with coterie.connect(address, secret=secret) as stranger, pytest.raises(coterie.AuthError):
                stranger.kv.get("color")
    monkeypatch.setattr(os, "geteuid", lambda: directory.stat().st_uid + 1)
    with pytest.raises(coterie.ConfigError, match="another user"):
        connect(url)


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending", ["kill", *(pytest.param(it, marks=pytest.mark.slow) for it in ("exit", "close"))]
)
def test_the_others_lose_no_lock_and_no_try_when_the_host_ends(ending, start, url, directory) -> None:
    host = start()
    with connect(url) as client, client.lock("door", ttl=TIMEOUT) as lock:
        jobs = client.queue("jobs", tries=1, ttl=TIMEOUT)
        jobs.put("mail")
        with jobs.get() as job:
            assert host_of(directory) == host.pid
            {"kill": host.kill, "exit": host.stdin.close, "close": lambda: host.run("client.close()")}[
                ending
            ]()
            eventually(lambda: host_of(directory) == os.getpid())
            with connect(url) as rival:
                assert not rival.lock("door").acquire(timeout=0.2)
            assert (job.tries, lock.lost.is_set()) == (1, False)
        assert (jobs.qsize(), jobs.failures()) == (0, [])


@pytest.mark.slow
def test_clients_keep_their_locks_when_the_port_is_taken_between_two_hosts(start, url, directory) -> None:
    host = start()
    holder = start("never_host(); client = connect(); lock = client.lock('door', ttl=60); lock.acquire()")
    with contextlib.ExitStack() as servers:
        for _ in range(3):
            port = ports_of(directory)[0]
            host.kill()
            servers.enter_context(take_port(port))
            host = start()
            assert ports_of(directory)[0] != port
            assert holder.run("print(len(client.locks()), lock.lost.is_set(), end='')") == "1 False"
        holder.run("lock.release(); client.kv['color'] = 'red'")
        host.kill()
        servers.enter_context(take_port(ports_of(directory)[0]))
        with connect(url) as client:  # all ports are taken by now
            assert client.kv["color"] == b"red"
        eventually(lambda: "closed" in holder.run("print(client, end='')"))


@pytest.mark.slow
def test_many_processes_create_the_store_at_once(start, url) -> None:
    processes = [start("coterie.connect") for _ in range(8)]
    for process in processes:
        print("connect().counter('starts').add(); sys.exit()", file=process.stdin, flush=True)
    assert [process.wait(TIMEOUT) for process in processes] == [0] * 8
    with connect(url) as client:
        assert client.counter("starts").value == 8


@pytest.mark.slow
def test_a_program_may_end_without_closing_and_use_its_client_in_an_exit_handler(url: str) -> None:
    program = f"""
import atexit, sys, coterie
atexit.register(lambda: client.queue("jobs").put("mail"))
client = coterie.connect(sys.argv[1], timeout={TIMEOUT})
assert client.lock("door", ttl=600).acquire(blocking=False)
"""
    for _ in range(2):
        output_of("-c", program, url)
    with connect(url) as client:
        assert client.queue("jobs").qsize() == 2


@pytest.mark.slow
def test_a_process_that_must_not_host_waits_for_one_that_does(start, url, directory) -> None:
    host = start()
    job = start("never_host(); client = connect(); client.kv['color'] = 'red'")
    host.kill()
    host.wait()
    job.run(
        "import pytest; pytest.raises(coterie.UnavailableError, lambda: client.kv.get('color', timeout=1))"
    )
    assert host_of(directory) == host.pid
    with connect(url):
        assert job.run("print(client.kv['color'], end='')") == "b'red'"


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_forked_child_takes_over_from_its_parent(url: str) -> None:
    program = f"""
import os, sys, coterie
client = coterie.connect(sys.argv[1], timeout={TIMEOUT})
client.kv["color"] = "red"
if (child := os.fork()) == 0:
    client.kv["color"] += b"dish"
    sys.exit()
os.waitpid(child, 0)
client.kv["color"] += b"!"
if os.fork():
    os.kill(os.getpid(), 9)
print(client.kv["color"])
"""
    done = subprocess.run(
        [sys.executable, "-c", program, url], capture_output=True, timeout=TIMEOUT, check=False
    )
    assert done.stdout == b"b'reddish!'\n", done.stderr


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_suspended_host_is_an_outage_that_ends_when_it_continues(start, url) -> None:
    host = start()
    suspend(host.pid)
    with connect(url) as client:
        with pytest.raises(coterie.UnavailableError):
            client.kv.put("color", "red", timeout=0.5)
        host.send_signal(signal.SIGCONT)
        assert client.kv.get("color") is None


@pytest.mark.unix("open files")
def test_deleting_the_directory_closes_its_clients(url: str, directory: Path) -> None:
    with connect(url) as old:
        old.kv["color"] = "red"
        shutil.rmtree(directory)
        with connect(url) as new:
            assert "color" not in new.kv
            eventually(lambda: "closed" in repr(old))
            with pytest.raises(coterie.StoppedError):
                old.kv.get("color")


@pytest.mark.slow
def test_a_copy_of_the_directory_is_another_store(url: str, directory: Path, tmp_path: Path) -> None:
    with connect(url) as client:
        client.kv["color"] = "red"
    shutil.copytree(directory, tmp_path / "copy")
    with connect(url) as original, connect(f"local:{tmp_path / 'copy'}") as copy:
        original.kv["color"] = "green"
        assert copy.kv["color"] == b"red"
        assert set(ports_of(directory)) != set(ports_of(tmp_path / "copy"))


@pytest.mark.slow
def test_the_commands_need_no_running_process(url: str, directory: Path, tmp_path: Path) -> None:
    def command(*words: object) -> str:
        return output_of("-m", "coterie", *map(str, words), env={"COTERIE_URL": url})

    assert main(["backup", url, str(tmp_path / "backup")]) == 1
    assert not directory.exists()
    command("put", "local:color", "red")
    assert command("get", "local:color").strip() == "red"
    assert json.loads(command("status", url, "--json"))["members"][0]["name"] == "local"
    assert "healthy" in command("doctor")
    assert "local" in command("members")
    assert "local" in command("logs", "--count")
    command("roles")
    command("backup", url, tmp_path / "backup")
    command("restore", tmp_path / "backup", "--data-dir", tmp_path / "restored", "--name", "local")
    assert command("get", "--url", f"local:{tmp_path / 'restored'}", "local:color").strip() == "red"
    if not IS_WINDOWS:
        assert command("lock", "door", "--", sys.executable, "-m", "coterie", "locks").count("door") == 1


@pytest.mark.slow
def test_the_directory_grows_to_three_members(url: str, directory: Path, tmp_path: Path) -> None:
    with connect(url) as client:
        client.queue("jobs").put("mail")
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    secret = directory / "local.secret"
    with contextlib.ExitStack() as stack:

        def start_member(name: str, data_dir: Path, address: str, *more: str) -> subprocess.Popen[bytes]:
            options = ["--data-dir", data_dir, "--listen", address, "--secret-file", secret, *more]
            process = stack.enter_context(
                subprocess.Popen([sys.executable, "-m", "coterie", "member", name, *options])
            )
            stack.callback(process.kill)
            return process

        first = start_member("local", directory, addresses[0])
        for name, address in zip("bc", addresses[1:], strict=True):
            start_member(name, tmp_path / name, address, "--join", f"coterie://{addresses[0]}")
        remote = stack.enter_context(
            coterie.connect(f"coterie://{','.join(addresses)}", secret=secret, timeout=TIMEOUT)
        )
        eventually(lambda: sum(each.vote is not None for each in remote.members) == 3)
        eventually(lambda: len(json.loads((directory / "member.json").read_text())["members"]) == 3)
        first.kill()
        first.wait()
        with connect(url) as client, client.queue("jobs").get(timeout=TIMEOUT) as job:
            assert job.value == b"mail"
        assert (remote.queue("jobs").qsize(), host_of(directory)) == (0, first.pid)


def kill(process: Process) -> None:
    process.kill()
    process.wait()


HOLD = "lock = client.lock('door', ttl=600); assert lock.acquire(blocking=False)"


@pytest.mark.slow
@pytest.mark.ci
def test_the_next_process_finds_free_what_a_killed_host_held(start, url, directory) -> None:
    host = start()
    host.run(HOLD)
    host.run("election = client.election('boss', ttl=500); term = election.campaign('me')")
    host.run("jobs = client.queue('jobs', ttl=400); jobs.put('mail'); job = jobs.get()")
    kill(host)
    with connect(url) as client:
        assert (client.locks(), [*directory.glob("local.holder.*")]) == ([], [])
        with client.queue("jobs").get(timeout=TIMEOUT) as job:
            assert (job.value, job.tries) == (b"mail", 2)


@pytest.mark.slow
def test_a_waiter_gets_the_lock_of_a_killed_host(start, url) -> None:
    host = start()
    host.run(HOLD)
    with connect(url) as client:
        assert not client.lock("door").acquire(blocking=False)
        kill(host)
        assert client.lock("door").acquire(timeout=TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("grace", "ttl", "is_freed"), [(None, 600, False), (600, 600, False), (None, 3, True), (1, 600, True)]
)
def test_a_long_grace_period_runs_on_between_hosts(grace, ttl, is_freed, start, url) -> None:
    def is_free() -> bool:
        with connect(url) as client:
            return not client.locks()

    holder = start(f"client = coterie.connect(sys.argv[1], timeout={TIMEOUT}, grace={grace})")
    holder.run(f"lock = client.lock('door', ttl={ttl}); lock.acquire()")
    kill(holder)
    if is_freed:
        eventually(is_free)
    else:
        assert not is_free()


@pytest.mark.slow
@pytest.mark.unix("pause")
@pytest.mark.parametrize("has_file", [True, False])
def test_a_suspended_holder_keeps_its_locks_for_their_ttl_and_no_longer(
    has_file, start, url, directory
) -> None:
    host = start()
    holder = start(f"never_host(); client = connect(); {HOLD}")
    holder.run("brief = client.lock('window', ttl=2); brief.acquire()")
    suspend(holder.pid)
    kill(host)
    if not has_file:
        next(directory.glob("local.holder.*")).unlink()
    with connect(url) as client:
        assert client.lock("window").acquire(timeout=TIMEOUT)
        assert not client.lock("door").acquire(blocking=False)


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_child_that_was_forked_without_hooks_neither_frees_nor_keeps_a_lock(start, url) -> None:
    host = start()
    holder = start(f"never_host(); client = connect(); {HOLD}")
    holder.run("import ctypes, os; libc = ctypes.PyDLL(None); os.waitpid(libc.fork() or os._exit(0), 0)")
    holder.run(
        "libc.fork() or libc._exit(libc.getchar())"
    )  # this child lives until the test closes its input
    kill(host)
    with connect(url) as client:
        assert not client.lock("door").acquire(blocking=False)
    kill(holder)
    with connect(url) as client:
        assert client.lock("door").acquire(blocking=False)


@pytest.mark.slow
@pytest.mark.parametrize("directory", ["store", "long" * 40], indirect=True, ids=["short", "long"])
def test_containers_share_the_store_and_take_over_from_each_other(container, start, url, directory) -> None:
    host = start(inside=container)
    holder = start(f"never_host(); client = connect(); {HOLD}", inside=container)
    assert (directory / "local.socket").stat().st_mode & 0o777 == 0o600
    (directory / "local.socket").unlink()
    with connect(url) as client:
        assert not client.lock("door").acquire(blocking=False)
        kill(host)
        holder.run("client.kv['color'] = 'red'; assert not lock.lost.is_set()")
        assert client.kv["color"] == b"red"
        assert not client.lock("door").acquire(blocking=False)
        kill(holder)
        assert client.lock("door").acquire(timeout=TIMEOUT)
    assert not (directory / "local.socket").exists()


@pytest.mark.slow
def test_the_commands_reach_another_container(container, start, url, tmp_path) -> None:
    start(inside=container)
    assert "leader" in output_of("-m", "coterie", "status", url)
    assert "healthy" in output_of("-m", "coterie", "doctor", url)
    output_of("-m", "coterie", "backup", url, str(tmp_path / "backup"))


@pytest.mark.slow
def test_the_socket_requires_the_secret(container, start, directory) -> None:
    start(inside=container)
    addresses = [f"127.0.0.1:{ports_of(directory)[0]}"]
    for secret in (False, b"a secret of some length"):
        stranger = coterie._coterie.ClientCore.network(
            addresses, "coterie", secret, None, None, True, False, directory
        )
        with contextlib.closing(stranger), pytest.raises(coterie.AuthError):
            stranger.get("color", TIMEOUT)


@pytest.mark.slow
def test_a_closed_socket_frees_no_lock(container, start, url) -> None:
    start(inside=container)
    with connect(url) as client, client.lock("door", ttl=600) as lock:
        ended = 0
        for entry in [*Path("/proc/self/fd").iterdir()]:
            with contextlib.suppress(OSError):
                if entry.is_socket():
                    with socket.socket(fileno=os.dup(int(entry.name))) as connection:
                        if str(connection.getpeername()).endswith("local.socket"):
                            connection.shutdown(socket.SHUT_RDWR)
                            ended += 1
        assert ended
        with connect(url) as rival:
            assert not rival.lock("door").acquire(timeout=0.5)
        assert not lock.lost.is_set()


@pytest.mark.slow
def test_a_directory_can_be_copied_after_a_kill(start, directory, tmp_path) -> None:
    host = start()
    holder = start(f"never_host(); client = connect(); client.kv['color'] = 'red'; {HOLD}")
    kill(host)
    kill(holder)
    with connect(f"local:{shutil.copytree(directory, tmp_path / 'copy')}") as copy:
        assert (copy.kv["color"], copy.locks()) == (b"red", [])


@pytest.mark.slow
def test_a_copy_with_the_same_inode_number_on_another_volume_is_another_store(
    url, directory, tmp_path
) -> None:
    with connect(url) as client:
        client.kv["color"] = "red"
    path = shutil.copytree(directory, tmp_path / "copy")
    record = json.loads((path / "local.ports").read_text())
    record |= {"inode": path.stat().st_ino, "device": record["device"] + 1}
    (path / "local.ports").write_text(json.dumps(record))
    with connect(f"local:{path}") as copy, connect(url) as original:
        copy.kv["color"] = "green"
        assert original.kv["color"] == b"red"


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_errors_name_the_directory_and_its_host(start, url, directory) -> None:
    host = start()
    with connect(url) as early:
        early.kv["color"] = "red"
        suspend(host.pid)
        with connect(url) as late:
            for client in (early, late):
                for call, arguments in ((client.kv.get, ["color"]), (client.kv.put, ["color", "green"])):
                    with pytest.raises(coterie.CoterieError) as caught:
                        call(*arguments, timeout=0.2)
                    assert f"process {host.pid}, which serves the store in {directory}" in str(caught.value)
            host.send_signal(signal.SIGCONT)


@pytest.mark.slow
def test_tasks_raise_if_a_chdir_has_changed_their_directory(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_URL", "local:store")
    early = Tasks("early")
    Path("other").mkdir()
    monkeypatch.chdir("other")
    with pytest.raises(coterie.ConfigError, match=r"means .*other.store, where the workers of .*store"):
        early.task(abs).enqueue(1)
    assert not Path("store").exists()
    Tasks("late")._store.client.close()


@pytest.mark.slow
def test_errors_name_a_full_disk(container, start, directory) -> None:
    directory.mkdir()
    mount = 'mount -t tmpfs -o size=16m none "$0" && exec "$@"'
    host = start(inside=[*container, "unshare", "--mount", "sh", "-c", mount, str(directory)])
    host.run("import pytest; put = lambda: client.kv.put('page', bytes(1 << 20), timeout=1)")
    fill = "print(pytest.raises(coterie.CoterieError, lambda: [put() for _ in range(99)]).value, end='')"
    eventually(lambda: f"{directory}: its disk is full" in host.run(fill))


EXT4, FUSE, NFS, PLAN_9, DOCKER_DESKTOP = "0xef53", "0x65735546", "0x6969", "0x01021997", "0x6a656a63"


@pytest.fixture(scope="module")
def file_system(tmp_path_factory) -> Path:
    """A library that imitates the file system FILE_SYSTEM_TYPE."""
    if sys.platform != "linux" or not shutil.which("cc"):
        pytest.skip("needs Linux and a C compiler")
    library = tmp_path_factory.mktemp("preload") / "file_system.so"
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("file_system.c")], check=True
    )
    return library


OPENINGS = {
    "local": "coterie.connect('local:new/store').close()",
    "member": "coterie.Member('a', listen='127.0.0.1:0', data_dir='new/store', segment_bytes=1 << 20).close()",
    "embedded": "coterie.embed('a', listen=sys.argv[1], data_dir='new/store', segment_bytes=1 << 20).close()",
    "file": "coterie.connect(f'file://{os.getcwd()}/new/store').close()",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("opening", "kind"),
    [
        *((each, FUSE) for each in OPENINGS),
        *(("local", each) for each in (EXT4, NFS, PLAN_9, DOCKER_DESKTOP)),
    ],
)
def test_a_file_system_that_may_not_share_locks_is_refused_until_the_risk_is_accepted(
    file_system, opening, kind, tmp_path
) -> None:
    arguments = "-c", f"import coterie, os, sys\n{OPENINGS[opening]}", f"127.0.0.1:{free_ports(1)[0]}"
    variables = {"LD_PRELOAD": str(file_system), "FILE_SYSTEM_TYPE": kind}
    if kind != EXT4:
        errors = run_python(*arguments, env=variables, cwd=tmp_path).stderr
        assert f"ConfigError: {tmp_path}/new/store is on a file system that may not share" in errors
        assert not (tmp_path / "new").exists()
        subprocess.run(["sh", "-c", errors.rpartition("accept the risk with: ")[2]], check=True)
    done = run_python(*arguments, env=variables, cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_a_socket_whose_mode_cannot_be_changed_serves(file_system, container, start, url) -> None:
    start(inside=[*container, "env", f"LD_PRELOAD={file_system}", f"FILE_SYSTEM_TYPE={EXT4}"])
    with connect(url) as client:
        client.kv["color"] = "red"
        assert client.kv["color"] == b"red"
