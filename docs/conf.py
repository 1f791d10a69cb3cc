"""How the reference is built; `make docs`."""

import builtins
import importlib
import inspect
import pkgutil
from pathlib import Path
from typing import Any

from sphinx.addnodes import pending_xref

import coterie

project = "Coterie"
author = copyright = "the Coterie authors"  # noqa: A001 - Sphinx's name
version = release = coterie.__version__

extensions = ["myst_parser", "numpydoc", "sphinx.ext.autodoc"]
exclude_patterns = ["_build"]
myst_heading_anchors = 3  # links to sections, as GitHub makes them
html_theme = "furo"
html_static_path, html_css_files = ["_static"], ["narrow.css", "output.css"]
html_title = f"Coterie {release}"

# Methods of compiled classes are documented where they are written, and inherited by the public class.
CLASS_OPTIONS = "   :members:\n   :inherited-members: BaseException, Future, tuple\n   :show-inheritance:\n"
default_role = "py:obj"  # a name in backticks is code, and a link if the reference has it
autodoc_typehints = "signature"
numpydoc_show_class_members = False  # autodoc lists them already

# Models, clients and their asynchronous twins share names; a short one may mean several.
suppress_warnings = ["ref.python"]


def write_reference(_app: Any) -> None:
    """One page for each public module, so that a new one appears by itself."""
    pages = Path(__file__).parent / "api"
    pages.mkdir(exist_ok=True)
    names = [module.name for module in pkgutil.walk_packages(coterie.__path__, "coterie.")]
    public = ["coterie", *sorted(name for name in names if "._" not in name)]
    for stale in pages.glob("*.rst"):
        stale.unlink()
    contents = "".join(f"   {name}\n" for name in public)
    index = f"Python API\n==========\n\n.. toctree::\n   :maxdepth: 1\n\n{contents}"
    (pages / "index.rst").write_text(index, encoding="utf-8")
    described: list[object] = []  # Sphinx refuses a class that has two pages
    for name in public:
        module = importlib.import_module(name)
        # A name that a package only re-exports is documented in its own module.
        own = [member for member in module.__all__ if is_own(getattr(module, member), name, described)]
        described += [getattr(module, member) for member in own]
        re_exported = sorted(set(module.__all__) - set(own))
        text = f"{name}\n{'=' * len(name)}\n\n.. automodule:: {name}\n\n"
        if re_exported:
            text += "Also here: " + ", ".join(f":py:obj:`{member}`" for member in re_exported) + ".\n\n"
        for member in own:
            thing = getattr(module, member)
            kind = "exception" if is_error(thing) else "class" if inspect.isclass(thing) else "function"
            text += f".. auto{kind if callable(thing) else 'data'}:: {name}.{member}\n"
            text += f"{class_options(thing) if inspect.isclass(thing) else ''}\n"
        (pages / f"{name}.rst").write_text(text, encoding="utf-8")
    print(f"reference: {len(public)} modules")


def write_player(_app: Any) -> None:
    """Run the first example of player.md, and write its player for that page."""
    page = Path(__file__).parent / "player.md"
    names: dict[str, Any] = {}
    exec(page.read_text(encoding="utf-8").partition("```python\n")[2].partition("```")[0], names)
    (page.parent / "api/player.html").write_text(names["player"].html, encoding="utf-8")


def class_options(thing: type) -> str:
    if not any(base.__module__.startswith(("django", "sklearn")) for base in inspect.getmro(thing)):
        return CLASS_OPTIONS
    # The other methods are described in the reference of Django or scikit-learn.
    members = [
        name
        for name, member in vars(thing).items()
        if name[0] != "_" and str(getattr(member, "__module__", "")).startswith("coterie")
    ]
    return f"   :members: {', '.join(members)}\n   :show-inheritance:\n"


def is_own(thing: object, name: str, described: list[object]) -> bool:
    if inspect.isclass(thing) and any(thing is other for other in described):
        return False
    # A name from a private module has no other page.
    where = home(thing, name)
    return where == name or "._" in where


def home(thing: object, default: str) -> str:
    return thing.__name__ if inspect.ismodule(thing) else getattr(thing, "__module__", default)


def is_error(thing: object) -> bool:
    return inspect.isclass(thing) and issubclass(thing, BaseException)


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
    app.connect("autodoc-skip-member", skip_tuple_fields)
    app.connect("doctree-read", unlink_builtins)
