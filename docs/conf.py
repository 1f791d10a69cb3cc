"""How the manual is built; `make docs`."""

import builtins
import re
import sys
from pathlib import Path
from typing import Any

from sphinx.addnodes import pending_xref

import coterie

DOCS = Path(__file__).parent
sys.path.append(str(DOCS.parent / "scripts"))

import api_pages  # noqa: E402 - it is in scripts/
import links  # noqa: E402 - the same

project = "Coterie"
author = copyright = "the Coterie authors"  # noqa: A001 - Sphinx's name
version = release = coterie.__version__

extensions = ["myst_parser", "numpydoc", "sphinx.ext.autodoc"]
exclude_patterns = ["_build"]
myst_heading_anchors = 3  # links to sections, as GitHub makes them
html_theme = "furo"
html_static_path, html_css_files = ["_static"], ["narrow.css", "output.css", "reference.css"]
html_title = f"Coterie {release}"

default_role = "py:obj"  # a name in backticks is code, and a link if the reference has it
autodoc_typehints = "signature"
maximum_signature_line_length = 80  # a longer one has one parameter on each line
toc_object_entries_show_parents = "hide"
numpydoc_show_class_members = False  # autodoc lists them already

# Models, clients and their asynchronous twins share names; a short one may mean several.
suppress_warnings = ["ref.python"]


def write_reference(_app: Any) -> None:
    directory = DOCS / "api"
    directory.mkdir(exist_ok=True)
    for stale in directory.glob("*.rst"):
        stale.unlink()
    for name, text in api_pages.render_pages().items():
        (directory / f"{name}.rst").write_text(text, encoding="utf-8")


def write_player(_app: Any) -> None:
    """Run the first example of player.md, and write its player for that page."""
    page = DOCS / "player.md"
    names: dict[str, Any] = {}
    exec(page.read_text(encoding="utf-8").partition("```python\n")[2].partition("```")[0], names)
    (page.parent / "api/player.html").write_text(names["player"].html, encoding="utf-8")


def adapt_links(_app: Any, page: str, source: list[str]) -> None:
    """Turn the links that are written for a code host into those of the built manual."""
    if not page.startswith("api/"):
        source[0] = links.replace_targets(source[0], target_in_manual)


def target_in_manual(target: str) -> str:
    path, _, fragment = target.partition("#")
    if links.API_NAME.fullmatch(fragment):
        return f"#{fragment}"
    # A file outside the manual becomes a download. MyST would take a Markdown file for a missing page.
    return f"path:{path}" if re.fullmatch(r"\.\./.*\.md", path) else target


def hide_private_constructor(
    _app: Any, kind: str, _name: str, thing: Any, *_: object
) -> tuple[str, str] | None:
    return ("", "") if kind == "class" and not api_pages.has_public_constructor(thing) else None


def show_public_bases(_app: Any, _name: str, kind: type, _options: object, bases: list[object]) -> None:
    bases[:] = [f":py:class:`{name}`" for name in api_pages.public_bases(kind)]


def unlink_builtins(_app: Any, document: Any) -> None:
    """Keep `str` in a signature from leading to `Bag.str`. Sphinx would take any name that ends like it."""
    for reference in document.findall(pending_xref):
        if "refspecific" in reference and hasattr(builtins, reference["reftarget"]):
            reference.replace_self(reference.children)


def skip_tuple_fields(_app: Any, _kind: str, _name: str, member: object, *_: object) -> bool | None:
    """Leave out the fields of named tuples that have no description of their own."""
    return str(member.__doc__).startswith("Alias for field number") or None


def setup(app: Any) -> None:
    app.connect("builder-inited", write_reference)
    app.connect("builder-inited", write_player)
    app.connect("source-read", adapt_links)
    app.connect("autodoc-process-signature", hide_private_constructor, priority=400)  # before numpydoc's
    app.connect("autodoc-process-bases", show_public_bases)
    app.connect("autodoc-skip-member", skip_tuple_fields)
    app.connect("doctree-read", unlink_builtins)
