"""What the API reference promises, tested on the pages that `scripts/api_pages.py` hands to Sphinx."""

import inspect
import re

import api_pages
import links
import pytest

import coterie
from coterie.client import Entries, Lock, Semaphore


@pytest.fixture(scope="module")
def pages():
    return api_pages.render_pages()


def test_the_subjects_have_the_order_of_the_readme():
    titles = [subject.title for subject in api_pages.read_subjects()]
    table = links.read_markdown("README.md").partition("## Documentation")[2]
    shared = [goal for goal in re.findall(r"^\| (\w+) \|", table, re.MULTILINE) if goal in titles]
    assert titles == [*shared, "For all parts"]


def test_each_public_name_has_a_line_on_an_overview_page(pages, public_module):
    module = public_module.__name__
    text = pages["index" if public_module is coterie else module]
    for name in public_module.__all__:
        assert api_pages.link_to(f"{module}.{name}") in text


def test_each_page_can_be_reached_from_the_index(pages):
    toctrees = re.findall(r":hidden:\n\n(.*?)\n\n", "".join(pages.values()), re.DOTALL)
    assert sorted(["index", *" ".join(toctrees).split()]) == sorted(pages)


def test_a_new_module_must_get_a_subject(monkeypatch):
    modules = [*api_pages.public_modules(), "coterie.novel"]
    api_pages.described_names()  # fills the cache while all modules exist
    monkeypatch.setattr(api_pages, "public_modules", lambda: modules)
    with pytest.raises(LookupError, match=r"add coterie\.novel to a subject"):
        api_pages.render_pages()


def test_a_constructor_is_shown_only_if_users_call_it():
    classes = [thing for thing in api_pages.described_names().values() if inspect.isclass(thing)]
    shown = set(filter(api_pages.has_public_constructor, classes))
    assert shown >= {coterie.Pool, coterie.Cluster, coterie.aio.Member, coterie.sim.Crash}
    assert not shown & {Lock, Entries, coterie.aio.Lock, coterie.AsyncResult, coterie.bag.Bag}


def test_only_public_bases_are_shown():
    assert api_pages.public_bases(Lock) == []
    assert api_pages.public_bases(Semaphore) == ["coterie.client.Lock"]
    assert api_pages.public_bases(coterie.balance.Healthy) == ["coterie.balance.Balancer"]
    assert api_pages.public_bases(coterie.Future) == ["concurrent.futures.Future"]


def test_methods_of_other_libraries_are_left_out_unless_overridden():
    assert "append" in api_pages.foreign_members(Entries)
    assert "map" not in api_pages.foreign_members(coterie.Pool)


def test_each_name_that_the_manual_links_to_has_an_entry():
    text = "\n\n".join(page.read_text(encoding="utf-8") for page in (links.ROOT / "docs").glob("*.md"))
    fragments = {link["target"].partition("#")[2] for link in links.find_links(text)}
    names = set(filter(links.API_NAME.fullmatch, fragments))
    assert "coterie.Pool" in names
    entries = api_pages.described_names()
    for name in names - {*entries, *api_pages.public_modules()}:
        owner, _, member = name.rpartition(".")
        assert owner in entries, name
        assert member not in api_pages.foreign_members(entries[owner]), name
