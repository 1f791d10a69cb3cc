"""The page of `coterie dashboard` in headless Chromium."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import coterie
from coterie.tasks import Tasks
from support.browser import MARKUP, open_browser
from support.waiting import TIMEOUT, eventually


@contextlib.contextmanager
def dashboard(cluster: coterie.Cluster, directory: Path) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    (secret := directory / "secret").write_bytes(cluster.secret)
    command = [sys.executable, "-m", "coterie", "dashboard", cluster.url, "--secret-file", str(secret)]
    with subprocess.Popen([*command, "--timeout", "10"], stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().strip(), process
        finally:
            process.kill()


def test_the_dashboard_follows_a_cluster_in_a_browser(tmp_path: Path) -> None:
    with (
        open_browser(tmp_path / "browser") as browser,
        coterie.Cluster(3) as cluster,
        cluster.connect(timeout=TIMEOUT) as client,
        dashboard(cluster, tmp_path) as (url, process),
    ):
        client.kv.put_many({f"{MARKUP}/{'wide' * 40}": "", "plain": ""})
        client.queue(MARKUP).put("")
        web, election = client.service("web", ttl=600), client.election(MARKUP, ttl=600)
        web.register(MARKUP)
        term = election.campaign(MARKUP)
        browser.call("Page.navigate", url=url)
        browser.wait_for("members", "leader")
        browser.wait_for("locks", f"{MARKUP} election {MARKUP} · token {term}")
        with client.lock("door", ttl=600) as door:
            browser.wait_for(
                "locks", f"token {door.token} {socket.gethostname()}, process {os.getpid()} asked at "
            )
        browser.wait_for("queues", f"{MARKUP} 1 none 0")
        tasks = Tasks("shop", client, ttl=600)
        job = tasks.task(lambda: None, name=MARKUP).enqueue()
        with tasks.queue as jobs, jobs.get():
            browser.wait_for("workers", f"shop {socket.gethostname()}, process {os.getpid()} since ")
            browser.wait_for("workers", f"{MARKUP} · try 1 · {job.id} 1")
            assert browser.evaluate("document.querySelectorAll('img, b').length") == 0
        browser.wait_for("services", f"web {MARKUP}")
        browser.evaluate("document.querySelector('#keys td a').click()")
        browser.wait_for("keys", f"All \u203a {MARKUP}/ Prefix or key Keys Revision widewide")
        assert browser.evaluate("document.querySelectorAll('img, b').length") == 0

        # It updates by itself, and filters while the user types.
        client.queue("mails").put("")
        browser.wait_for("queues", "mails 1")
        eventually(lambda: browser.evaluate("document.querySelectorAll('polyline').length"))
        browser.evaluate("document.getElementById('search').focus()")
        browser.call("Input.insertText", text="ma")
        browser.wait_for("queues", "Oldest due mails 1")

        browser.call(
            "Emulation.setDeviceMetricsOverride", width=360, height=700, deviceScaleFactor=1, mobile=False
        )
        assert browser.evaluate("document.documentElement.scrollWidth") <= 360
        for theme, color in (("light", "rgb(244, 245, 247)"), ("dark", "rgb(15, 18, 23)")):
            browser.call(
                "Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": theme}]
            )
            assert browser.evaluate("getComputedStyle(document.body).backgroundColor") == color

        client.close()
        cluster.kill(0)
        cluster.kill(1)
        browser.wait_for("findings", "Writes need 2 of 3 voters")
        browser.wait_for("health", "Unavailable")
        browser.wait_for("members", f"n1 {cluster._addresses[1]} voter no answer")
        browser.wait_for("members", f"n2 {cluster._addresses[2]} voter no leader")
        browser.wait_for("trouble", "needs a leader and a majority")
        assert browser.evaluate("document.querySelector('#queues.stale td').innerText") == "mails"

        # No script has failed, the policy has refused nothing, and nothing came from elsewhere.
        events = [(event["method"], event["params"]) for event in browser.events]
        assert [it for it in events if it[0] in ("Runtime.exceptionThrown", "Log.entryAdded")] == []
        requests = [
            fields["request"]["url"] for name, fields in events if name == "Network.requestWillBeSent"
        ]
        assert {request.removeprefix(url).partition("?")[0] for request in requests} == {
            "",
            "page.css",
            "page.js",
            "state",
        }

        process.kill()
        browser.wait_for("health", "Not updating")


def test_the_page_names_waiters_and_notices_a_server_that_hangs(tmp_path: Path) -> None:
    with (
        open_browser(tmp_path / "browser") as browser,
        coterie.Cluster(1) as cluster,
        ThreadPoolExecutor(1) as threads,
        cluster.connect(timeout=TIMEOUT) as client,
        dashboard(cluster, tmp_path) as (url, process),
    ):
        name = "wide" * 50
        client.lock(name, ttl=600).acquire()
        threads.submit(client.lock(name, ttl=600).acquire)
        eventually(lambda: len(client.locks()) == 2)
        browser.call("Page.navigate", url=url)
        token = client.locks()[1].token
        browser.wait_for("locks", f"token {token} {socket.gethostname()}, process {os.getpid()} asked at ")
        widths = browser.evaluate("[...document.querySelectorAll('#locks td')].map((it) => it.offsetWidth)")
        assert max(widths) < 2 * min(widths)
        assert browser.evaluate("document.getElementById('services').innerText") == "None"

        process.send_signal(signal.SIGSTOP)
        browser.wait_for("summary", "It does not answer")
        browser.wait_for("health", "Not updating")
        process.send_signal(signal.SIGCONT)
        browser.wait_for("summary", "revision")
        assert browser.evaluate("document.querySelectorAll('.stale').length") == 0
