"""Runs the examples in docstrings, also of compiled classes, and the code blocks of the documentation."""

from __future__ import annotations

import doctest
import inspect
import pkgutil
import re
from importlib import import_module

import pytest

import coterie.array
from support.manual import ROOT, blocks, is_shown, run_block
from support.programs import START_LINES

MANUAL = sorted((ROOT / "docs").glob("*.md"))
# Modules that need packages which these tests do not install.
OPTIONAL = (
    "coterie._distributed.dask",
    "coterie._distributed.dask_plugin",
    "coterie._distributed.ray",
    "coterie._distributed.ray_objects",
    "coterie._cluster.backends.zookeeper.session",
    "coterie.django._tasks",
    "coterie.django._test_runner",
    "coterie.django._holds",
)
FENCE = re.compile(r"^```.*?^```$", flags=re.MULTILINE | re.DOTALL)
MENTION_OF_REFERENCE = re.compile(
    r"\b(the|its|their|whose|API) (reference|docstring)\b|`help\(\w", re.IGNORECASE
)
LINK_TO_REFERENCE = re.compile(r"\]\([^)]*#coterie\.")
SECTION_IN_DOCSTRING = re.compile(r'"([^"\n]+)"\s+in\s+:doc:`/([\w-]+)`')
OPTIONS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
# The names that the page of a package imports for all of its examples.
IMPORTED = {"coterie.array": {"da": coterie.array}}


class Finder(doctest.DocTestFinder):
    """Finds a class in the file that defines it, although its `__module__` is a public module.

    It overrides a private method of `doctest`. Without that method, the guard below misses the example of `Balancer.remove`.
    """

    def _from_module(self, module, thing):
        if isinstance(thing, type) and module.__file__.endswith(".py"):
            return vars(module).get(thing.__name__) is thing and bool(
                re.search(rf"^ *class {thing.__name__}\b", inspect.getsource(module), flags=re.MULTILINE)
            )
        if inspect.isfunction(thing) and getattr(inspect.unwrap(thing), "__globals__", None) is vars(module):
            return True  # its `__module__` may be the former path that pickles name
        return super()._from_module(module, thing)


def doctests() -> list[doctest.DocTest]:
    finder = Finder(exclude_empty=True)
    names = ["coterie", *(module.name for module in pkgutil.walk_packages(coterie.__path__, "coterie."))]
    tests = [
        test
        for name in names
        if name not in OPTIONAL and not name.startswith("coterie._base.system.")  # some are for one system
        for test in finder.find(
            import_module(name), name, extraglobs=IMPORTED.get(".".join(name.split(".")[:2]))
        )
    ]
    return [test for test in tests if test.examples]


def mark_block(location: str, code: str, output: str, start: str) -> object:
    """The README's programs are quick tests. Only the nightly run tries the others with spawned workers."""
    if location.startswith("README.md"):
        marks = []
    elif start == "spawn":
        marks = [pytest.mark.slow]
    else:
        marks = [pytest.mark.slow, pytest.mark.ci]
    return pytest.param(code, output, start, id=f"{location}-{start}", marks=marks)


def find_unlinked_mentions(page: str) -> list[str]:
    """Return the sentences that send the reader to the API reference without a link to it."""
    sentences = re.split(r"(?<=[.|])\s+|\n\n", FENCE.sub("", page))
    lines = [" ".join(sentence.split()) for sentence in sentences]
    return [
        line for line in lines if MENTION_OF_REFERENCE.search(line) and not LINK_TO_REFERENCE.search(line)
    ]


def with_requirements(test: doctest.DocTest) -> object:
    marks = [pytest.mark.requires(package="h5py")] if "import h5py" in (test.docstring or "") else []
    return pytest.param(test, id=test.name, marks=marks)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.usefixtures("nothing_is_saved")
@pytest.mark.parametrize("example", [with_requirements(test) for test in doctests()])
def test_docstring(example: doctest.DocTest) -> None:
    said: list[str] = []
    results = doctest.DocTestRunner(optionflags=OPTIONS).run(example, out=said.append)
    assert results.failed == 0, "".join(said)
    assert results.attempted > 0


@pytest.mark.parametrize(
    ("code", "output", "start"),
    [mark_block(*block, start) for block in blocks(ROOT) for start in START_LINES],
)
def test_a_block_runs_from_a_file(code, output, start, tmp_path) -> None:
    run_block(START_LINES[start] + code, output, tmp_path)


@pytest.mark.parametrize(
    ("printed", "shown", "expected"),
    [
        ("took 0.25 s\n", "took … s\n", True),
        ("took 1\nor 2 s\n", "took … s\n", False),
        ("1x5\n", "1.5\n", False),
        ("1\n2\n", "1\n", False),
        ("1\n", "", False),
        ("", "1\n", False),
    ],
)
def test_only_an_ellipsis_matches_other_output(printed, shown, expected) -> None:
    assert is_shown(printed, shown) == expected


# The page on design uses the word for reference implementations.
@pytest.mark.parametrize(
    "page", [page for page in MANUAL if page.stem != "design"], ids=lambda page: page.name
)
def test_each_mention_of_the_reference_is_a_link(page) -> None:
    assert find_unlinked_mentions(page.read_text(encoding="utf-8")) == []


def test_each_section_that_a_docstring_names_is_on_its_page() -> None:
    sources = (path.read_text(encoding="utf-8") for path in (ROOT / "python").rglob("*.py"))
    sections = {section for source in sources for section in SECTION_IN_DOCSTRING.findall(source)}
    pages = {page.stem: page.read_text(encoding="utf-8") for page in MANUAL}
    assert sections
    assert [(title, page) for title, page in sections if f"# {title}\n" not in pages[page]] == []


def test_the_guard_sees_mentions_without_a_link() -> None:
    unlinked = [
        "Its reference has more.",
        "`help(coterie.Pool)` has more.",
        "The reference of [it](pool.md) has more.",
    ]
    linked = "[The reference](../python/coterie/_pool/pool.py#coterie.Pool) has more."
    assert find_unlinked_mentions(" ".join([linked, *unlinked])) == unlinked


@pytest.mark.slow
def test_the_guard_sees_examples_and_blocks() -> None:
    assert any(test.name.endswith(".Balancer.remove") for test in doctests())
    assert sum(location.startswith("README.md") for location, *_ in blocks(ROOT)) >= 1
    assert sum(location.startswith("docs/") for location, *_ in blocks(ROOT)) >= 40
