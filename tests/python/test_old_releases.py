"""The manual describes today's product. Only the page on upgrading and the changelogs name old releases."""

import inspect
import re
import tomllib

import api_pages
import pytest

from support.manual import PAGES, ROOT

RELEASES = tomllib.loads((ROOT / "tests/releases/releases.toml").read_text(encoding="utf-8"))["commits"]
ABOUT_RELEASES = {"docs/upgrading.md", "docs/earlier-releases.md"}
# The digits are no part of a longer number, such as an IP address.
RELEASE = re.compile(rf"(?<![\d.])(?:{'|'.join(map(re.escape, RELEASES))})(?!\.?\d)")


def find_mentions(text: str) -> list[str]:
    """Return the lines that name an old release."""
    return [line.strip() for line in text.splitlines() if RELEASE.search(line)]


def public_docstrings() -> dict[str, str]:
    """Return the docstring of each public module, class, function, method and property."""
    things = {name: api_pages.resolve(name) for name in api_pages.public_modules()}
    for name, thing in api_pages.described_names().items():
        things[name] = thing
        if inspect.isclass(thing):
            members = inspect.getmembers_static(thing)
            things |= {f"{name}.{key}": member for key, member in members if not key.startswith("_")}
    return {name: thing.__doc__ for name, thing in things.items() if isinstance(thing.__doc__, str)}


@pytest.mark.parametrize("page", [page for page in PAGES if page not in ABOUT_RELEASES])
def test_a_page_names_no_old_release(page):
    assert find_mentions((ROOT / page).read_text(encoding="utf-8")) == []


def test_no_public_docstring_names_an_old_release():
    docstrings = public_docstrings()
    assert {"coterie.tasks", "coterie.recover", "coterie.tasks.Job.cancel"} <= docstrings.keys()
    assert {name: lines for name, text in docstrings.items() if (lines := find_mentions(text))} == {}


def test_releases_are_told_from_addresses_and_from_the_versions_of_peers():
    mentions = ["Jobs of 0.9.0 have no time.", "It needs 0.10.0."]
    others = ["coterie://10.0.1.0:7433", "0.1.0.5", "xarray 2020.1.0"]
    assert find_mentions("\n".join(mentions + others)) == mentions
