"""The player in headless Chromium: as a saved page, and recorded and live in JupyterLab."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import nbformat
import pytest

import coterie
from coterie import raft, sim, textbook
from coterie.raft import requests
from support.browser import MARKUP, Browser, open_browser
from support.ports import free_ports
from support.waiting import eventually

KEYS = {"ArrowLeft": 37, "ArrowRight": 39, "Home": 36, "End": 35, " ": 32, "Enter": 13}
# Goes through all steps, and returns the texts that overlap another or leave the player.
OVERLAPS = """(() => {
  const slider = root.querySelector(".slider");
  const found = [];
  for (let step = 0; step <= Math.min(slider.max, 150); step++) {
    slider.value = step;
    slider.dispatchEvent(new Event("input"));
    const frame = root.querySelector(".player").getBoundingClientRect();
    const texts = [...root.querySelectorAll(".stage text, .card b, .facts > span, .faults span, button, .clock")];
    const visible = texts.filter((text) => !text.closest(".card") || text.getBoundingClientRect().bottom < root.querySelector(".cards").getBoundingClientRect().bottom);
    const boxes = visible.map((text) => [text.textContent, text.getBoundingClientRect()]);
    boxes.forEach(([text, box], index) => {
      if (box.left < frame.left || box.right > frame.right) found.push([step, text]);
      for (const [other, it] of boxes.slice(index + 1)) {
        const width = Math.min(box.right, it.right) - Math.max(box.left, it.left);
        const height = Math.min(box.bottom, it.bottom) - Math.max(box.top, it.top);
        if (width > 0.5 && height > 0.5) found.push([step, text, other]);
      }
    });
  }
  return found.slice(0, 5);
})()"""


class Shown:
    """A player in the browser. `host` is the selector of its element."""

    def __init__(self, browser: Browser, host: str) -> None:
        self.browser = browser
        self.root = f"document.querySelector({json.dumps(host)})?.shadowRoot"
        eventually(lambda: self.text(".sentence"), "the player does not appear")

    def evaluate(self, expression: str) -> Any:
        return self.browser.evaluate(f"((root) => root && {expression})({self.root})")

    def text(self, selector: str) -> str:
        return self.evaluate(f"root.querySelector({json.dumps(selector)})?.textContent") or ""

    def count(self, selector: str) -> int:
        return self.evaluate(f"root.querySelectorAll({json.dumps(selector)}).length")

    def wait_for(self, selector: str, text: str) -> None:
        eventually(lambda: text in self.text(selector), f"{selector} does not show {text!r}")

    def click(self, selector: str, *, along: float = 0.5) -> None:
        """Click an element with the mouse, at a point on the diagonal of its box."""
        element = f"root.querySelector({json.dumps(selector)})"
        self.evaluate(f"{element}.scrollIntoView({{block: 'center'}})")
        box = self.evaluate(f"{element}.getBoundingClientRect().toJSON()")
        point = {"x": box["x"] + along * box["width"], "y": box["y"] + along * box["height"]}
        for kind in ("mousePressed", "mouseReleased"):
            self.browser.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **point)

    def press(self, key: str, on: str | None = ".player", *, shift: bool = False) -> None:
        """Press a key on an element, or with `on=None` wherever the focus is."""
        if on:
            self.evaluate(f"root.querySelector({json.dumps(on)}).focus()")
        event = {"windowsVirtualKeyCode": KEYS.get(key) or ord(key.upper()), "modifiers": 8 if shift else 0}
        # Without its text, a key neither types nor activates a button.
        text = {"Enter": "\r", " ": " "}.get(key, "")
        self.browser.call("Input.dispatchKeyEvent", type="keyDown", key=key, text=text, **event)
        self.browser.call("Input.dispatchKeyEvent", type="keyUp", key=key, **event)

    def go_to(self, sentence: str) -> None:
        """Press N from the start until a key event has these words."""
        self.press("Home")
        while sentence not in self.text(".sentence"):
            assert self.text(".sentence") != "The recording ends.", sentence
            self.press("n")


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with open_browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser


def show(browser: Browser, player: sim.Player, directory: Path, width: int = 900) -> Shown:
    page = player.save(directory / f"{width}.html").as_uri()
    browser.events.clear()
    browser.call(
        "Emulation.setDeviceMetricsOverride", width=width, height=900, deviceScaleFactor=1, mobile=False
    )
    browser.call("Page.navigate", url=page)
    eventually(lambda: browser.evaluate("location.href") == page, "the page does not load")
    return Shown(browser, "[data-recording]")


def errors_of(browser: Browser) -> list[Any]:
    return [event for event in browser.events if event.get("method") == "Runtime.exceptionThrown"]


def partitioned() -> sim.Player:
    world = sim.World(raft.Node, members=5, seed=7, record=True)
    world.run(0.2)
    world.partition([world.leader])
    world.request(world.leader, requests.Propose((b"lost",)))
    world.run(1)
    world.crash(1)
    world.heal()
    world.run(0.3)
    return world.play()


class Talker(sim.Process):
    def start(self, _now, _random, _records, out):
        self.role = MARKUP
        self.log = [MARKUP]
        setattr(self, MARKUP, "</script>" + "wide" * 50)
        out.send(self.peers[0], MARKUP)


def talking() -> sim.Player:
    world = sim.World(Talker, members=3, record=True)
    world.request(1, f"</pre></script>{MARKUP}")
    world.run(0.1)
    return world.play()


def duel() -> sim.Player:
    paxos = textbook.Paxos([MARKUP, "a rather long name", "c", "d", "e"])
    paxos.propose_all([(0, MARKUP), (1, "green")])
    return paxos.play()


def by_hand() -> sim.Player:
    coordinator = textbook.Coordinator()
    coterie.three_phase_commit(coordinator, [textbook.Participant() for _ in range(3)])
    return coordinator.play()


PLAYERS = {
    "raft": partitioned,
    "process": talking,
    "paxos": duel,
    "coordinator": by_hand,
    "commit": lambda: textbook.play("commit", actions=[(0.001, "request", 1), (0.002, "crash", 1)]),
    "three-phase commit": lambda: textbook.play("three-phase commit", nodes=2),
    "gossip": lambda: textbook.play("gossip", nodes=9),
    "large gossip": lambda: textbook.play("gossip", nodes=32, seconds=0.3),
    "election": lambda: textbook.play("election", nodes=7),
    "primary-backup": lambda: textbook.play("primary-backup"),
    "ledger": lambda: textbook.play(
        "ledger", actions=[(0, "lie", 4), (0.1, "request", 1, MARKUP)], seconds=0.5
    ),
}


@pytest.mark.parametrize("title", ["One event forward", "One event back", "The next event"])
def test_space_plays_and_pauses_after_a_click_on_a_button(
    browser: Browser, tmp_path: Path, title: str
) -> None:
    player = show(browser, partitioned(), tmp_path)
    player.click(f"[title^='{title}']")
    for text in ("Pause", "Play"):
        player.press(" ", on=None)
        assert player.text(".play") == text


def test_enter_activates_a_button_and_space_a_checkbox(browser: Browser, tmp_path: Path) -> None:
    player = show(browser, partitioned(), tmp_path)
    player.press("Enter", on="[title^='One event forward']")
    player.wait_for(".sentence", "n5 has not heard from a leader")
    player.press(" ", on="[type=checkbox]")
    assert (player.count(":checked[type=checkbox]"), player.text(".play")) == (1, "Play")
    player.press(" ", on=".play")
    assert player.text(".play") == "Pause"


def test_a_live_player_names_the_receivers_and_leaves_space_to_its_text_field(
    browser: Browser, tmp_path: Path
) -> None:
    world = sim.World(raft.Node, members=3, seed=7, record=True)
    world.run(0.1)
    widget = world.play(live=True)
    # The widget's module runs without JupyterLab, and so without an answer to its actions.
    state = json.dumps({name: getattr(widget, name) for name in ("_run", "_verbs", "_example")})
    model = f"{{state: {state}, get(name) {{ return this.state[name] }}, on() {{}}}}"
    module = json.dumps(f"data:text/javascript,{quote(str(widget._esm))}")
    show(browser, talking(), tmp_path)
    render = f"(it) => it.default.render({{model: {model}, el: document.body}}) && 'shown'"
    assert browser.evaluate(f"import({module}).then({render}).catch(String)") == "shown"
    live = Shown(browser, ".coterie-live")
    live.go_to("starts an election")
    drops = live.evaluate("[...root.querySelectorAll('.message[role=button]')].map((it) => it.ariaLabel)")
    assert {"Drop RequestVote from n3 to n1", "Drop RequestVote from n3 to n2"} <= set(drops)
    live.press(" ", on="[type=text]")
    assert " " in live.evaluate("root.querySelector('[type=text]').value")
    assert live.text(".play") == "Play"


def test_a_saved_page_plays_by_mouse_and_keyboard(browser: Browser, tmp_path: Path) -> None:
    player = show(browser, partitioned(), tmp_path)
    player.click("[title^='One event forward']")
    player.wait_for(".sentence", "n5 has not heard from a leader")
    assert player.count(".message") == 4
    player.press("ArrowLeft")
    player.wait_for(".sentence", "The run begins.")
    player.press(" ")
    player.wait_for(".sentence", "receives RequestPreVote")
    player.click(".play")
    assert player.text(".play") == "Play"

    player.go_to("is asked to append 'lost'")
    assert player.text(".entry.pending") == "lostt1"
    assert (player.count(".link.cut"), player.count(".member.leads")) == (4, 1)
    player.go_to("becomes the leader of term 2")
    player.press("p")
    assert "starts an election" in player.text(".sentence")
    player.press("End")
    assert (player.count(".link.cut"), player.count(".member.down"), player.count(".pending")) == (0, 1, 0)
    player.click(".slider", along=0.5)
    assert 0 < float(player.text(".clock").removesuffix(" s")) < 1.5

    steps = int(player.evaluate("root.querySelector('.slider').max"))
    player.click("[type=checkbox]")
    assert int(player.evaluate("root.querySelector('.slider').max")) > steps + 100

    requested = [
        it["params"]["request"]["url"]
        for it in browser.events
        if it.get("method") == "Network.requestWillBeSent"
    ]
    assert [url for url in requested if not url.startswith("data:")] == [(tmp_path / "900.html").as_uri()]
    assert not errors_of(browser)


@pytest.mark.parametrize("name", PLAYERS)
def test_no_label_overlaps_another_and_text_stays_text(browser: Browser, tmp_path: Path, name: str) -> None:
    recorded = PLAYERS[name]()
    for width in (900, 340):
        player = show(browser, recorded, tmp_path, width)
        assert player.evaluate(OVERLAPS) == []
        assert browser.evaluate("document.documentElement.scrollWidth") <= width
        assert player.count("img") == browser.evaluate("document.querySelectorAll('img, b').length") == 0
        assert not errors_of(browser)
    if name == "process":
        assert MARKUP in player.text(".card")


def test_the_text_is_light_in_a_dark_theme(browser: Browser, tmp_path: Path) -> None:
    player = show(browser, by_hand(), tmp_path)
    for theme, color in [("dark", "rgb(255, 255, 255)"), ("light", "rgb(0, 0, 0)")]:
        browser.call(
            "Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": theme}]
        )
        assert player.evaluate("getComputedStyle(root.querySelector('.stage text')).fill") == color
        assert player.evaluate("getComputedStyle(root.querySelector('button')).color") == color


def test_a_long_run_says_that_it_is_cut(browser: Browser, tmp_path: Path) -> None:
    world = sim.World(raft.Node, members=5, seed=7, record=True)
    world.run(40)
    player = show(browser, world.play(), tmp_path)
    assert "all but the heartbeats" in player.text(".note")
    player.go_to("becomes the leader")


@contextlib.contextmanager
def jupyterlab(directory: Path) -> Iterator[str]:
    """Serve a directory, and return the URL of its notebook `run.ipynb`."""
    [port] = free_ports(1)
    token = secrets.token_hex()
    options = [
        f"--ServerApp.root_dir={directory}",
        "--ServerApp.ip=127.0.0.1",
        f"--ServerApp.port={port}",
        "--ServerApp.port_retries=0",
        "--ServerApp.allow_root=True",
        "--no-browser",
        "--LabApp.expose_app_in_browser=True",
        # These three would contact servers on the internet.
        "--LabApp.news_url=None",
        "--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate",
        "--LabApp.extension_manager=readonly",
    ]
    homes = ["HOME", "JUPYTER_CONFIG_DIR", "JUPYTER_DATA_DIR", "JUPYTER_RUNTIME_DIR", "IPYTHONDIR"]
    environment = os.environ | dict.fromkeys(homes, str(directory / "home")) | {"JUPYTER_TOKEN": token}

    def listens() -> bool:
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([sys.executable, "-m", "jupyterlab", *options], env=environment) as server:
        try:
            eventually(listens, "JupyterLab does not start")
            yield f"http://127.0.0.1:{port}/lab/tree/run.ipynb?token={token}"
        finally:
            server.send_signal(signal.SIGTERM)  # the server then stops its kernel


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Browser]:
    """JupyterLab, which has run a cell with a recorded player and a cell with a live one."""
    cells = [
        "from coterie import raft, sim\nworld = sim.World(raft.Node, members=3, seed=7, record=True)\nworld.run(0.1)\nworld",
        "world.play(live=True)",
    ]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
    notebook.metadata.kernelspec = {"name": "python3", "display_name": "Python 3"}
    nbformat.write(notebook, tmp_path / "run.ipynb")
    with jupyterlab(tmp_path) as url, open_browser(tmp_path / "browser") as browser:
        browser.call(
            "Emulation.setDeviceMetricsOverride", width=1300, height=1800, deviceScaleFactor=1, mobile=False
        )
        browser.call("Page.navigate", url=url)
        status = "window.jupyterapp?.shell.currentWidget?.sessionContext?.session?.kernel?.status"
        eventually(lambda: browser.evaluate(status) == "idle", "the kernel does not start")
        browser.evaluate("void jupyterapp.commands.execute('notebook:run-all-cells')")
        yield browser


@pytest.mark.timeout(300)
def test_clicks_in_jupyterlab_disturb_a_run_and_become_code(lab: Browser) -> None:
    recorded = Shown(lab, "[data-recording]")
    recorded.go_to("n3 receives Vote yes")
    recorded.press("x")  # JupyterLab's key that cuts a cell

    live = Shown(lab, ".coterie-live")
    live.press("Home")
    live.go_to("commits")
    live.evaluate("(root.querySelector('[type=text]').value = 'hello')")
    live.click(".card:nth-of-type(4) button")
    live.wait_for("pre", "world.request(3, raft.requests.Propose(commands=(b'hello',)))")
    live.go_to("is asked to append 'hello'")
    live.click("[aria-label^='Drop Append from']:last-of-type")
    live.wait_for("pre", "sim.Drop(")
    live.press("End")
    live.click("[aria-label$='between n1 and n2']")
    live.wait_for("pre", "sim.Bridge(")
    live.go_to("The network separates n1 from n2")
    live.click("[aria-label='Crash or restart n3']")
    live.wait_for("pre", "world.crash(3)")
    live.press("End")
    live.press("Enter", on="[aria-label='Crash or restart n3']")
    live.wait_for("pre", "world.restart(3)")
    live.go_to("n3 restarts")
    live.click("[title^='Copy']")
    assert lab.evaluate("document.querySelectorAll('.jp-CodeCell').length") == 2
    assert not live.text(".error")
    lab.call("Browser.grantPermissions", permissions=["clipboardReadWrite"])
    code = lab.evaluate("navigator.clipboard.readText()")
    assert code == live.text("pre")
    sentence = live.text(".sentence")
    names = {}
    exec(code, names)
    assert sentence in str(names["world"].play())
    assert names["world"].statistics["faults"] == {"bridge": 1, "drop": 1}
    assert (b"hello",) in [run.payload for run in names["world"].log(3)]


@pytest.mark.timeout(300)
def test_the_player_keeps_the_keyboard_after_a_drop_and_leaves_shift_enter_to_jupyterlab(
    lab: Browser,
) -> None:
    live = Shown(lab, ".coterie-live")
    message = "[aria-label^='Drop']"
    for drops, drop in enumerate([lambda: live.click(message), lambda: live.press("Enter", on=message)], 1):
        live.go_to("starts an election")
        drop()
        eventually(lambda drops=drops: live.text("pre").count("sim.Drop(") == drops, "nothing is dropped")
        live.press("End", on=None)
        assert live.text(".sentence") == "The recording ends."

    notebook = "jupyterapp.shell.currentWidget.content"
    for cell, host, on in [
        (0, "[data-recording]", ".player"),
        (1, ".coterie-live", "[aria-label='Crash or restart n3']"),
        (1, ".coterie-live", "[type=text]"),
    ]:
        count = f"{notebook}.widgets[{cell}].model.executionCount"
        before = lab.evaluate(count)
        player = Shown(lab, host)
        player.click(".sentence")
        player.press("Enter", on=on, shift=True)
        eventually(
            lambda count=count, before=before: (lab.evaluate(count) or 0) > before, f"{on} keeps the key"
        )
