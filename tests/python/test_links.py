"""`scripts/links.py`, with which the lint check proves that links work on a code host."""

import links
import pytest

FILES = {"README.md", "docs/pool.md", "examples/engines.py", "notebooks/00_tour.ipynb"}


def problems_in(text: str) -> list[str]:
    return list(links.find_problems("docs/pool.md", text, FILES))


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("coterie.Pool", "_pool/pool.py"),
        ("coterie.ring", "ring/__init__.py"),
        ("coterie.ring.Maglev.get_n", "ring/_ring.py"),  # inherited
        ("coterie.client.Lock", "_cluster/client/locks_sync.py"),  # generated
        ("coterie.aio.Lock", "_cluster/client/locks_async.py"),
        ("coterie.raft.Node.holds_lease", "_coterie.pyi"),  # compiled
    ],
)
@pytest.mark.parametrize("path", ["", "../python/coterie/moved.py"])
def test_a_link_to_the_reference_gets_its_source_file(name, file, path):
    written = f"See [`it`]({path}#{name})."
    completed = links.complete_links("docs/pool.md", written)
    assert completed == f"See [`it`](../python/coterie/{file}#{name})."
    assert "--write" in problems_in(written)[0]
    assert problems_in(completed) == []


@pytest.mark.parametrize(
    "link",
    [
        "[a](#coterie.Pool.missing)",
        "[a](missing.md)",
        "[a](Pool.md)",
        "[a](../examples/)",
        "[a](api/index.rst)",
        "[a](../README.md#missing)",
        "[a](#missing)",
        "![a](missing.svg)",
        '<img src="missing.svg">',
        "[a]: missing.md",
    ],
)
def test_a_broken_link_is_reported_with_its_line(link):
    [problem] = problems_in(f"```py\ncode\n```\n{link}\n")
    assert problem.startswith("docs/pool.md:4: ")


@pytest.mark.parametrize(
    "text",
    [
        "[a](../README.md#limits) [b](../examples/engines.py) [c](../notebooks/00_tour.ipynb) [d](https://rustup.rs)",
        "`handlers[0](event)` and ``[`Pool`](#coterie.Pool)``",
        "```py\nhandlers[0](event)\n```",
    ],
)
def test_working_links_and_code_are_left_alone(text):
    assert problems_in(text) == []
    assert links.complete_links("docs/pool.md", text) == text


def test_headings_have_the_anchors_of_github():
    text = "# Dask, or `local:`?\n## [Keys](a.md) - locks\n```\n# comment\n```\n## Use\n## Use\n"
    assert links.find_anchors(text) == {"dask-or-local", "keys---locks", "use", "use-1"}
