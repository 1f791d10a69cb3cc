"""The pages of the API reference, in reStructuredText. `docs/conf.py` hands them to Sphinx.

The map in the docstring of `coterie` declares the subjects. The index shows that map. A subject's page has one line for
each of its names and modules, and a module's page has one line for each name in its ``__all__``.
"""

import dataclasses
import functools
import inspect
import pkgutil
import re
import sys
import textwrap
import typing
from importlib import import_module
from typing import NamedTuple

import coterie

SUBJECT = re.compile(r"^(?P<title>\w.*)\n(?P<items>(?: +\S.*\n)+)", re.MULTILINE)
# An item of the map starts with the names that it places in its subject.
ITEM = re.compile(r"^ *- (?P<names>`.*?`):", re.MULTILINE)
NAME = re.compile(r"`(?:coterie\.)?(\w+)`")


class Subject(NamedTuple):
    title: str
    items: str
    names: list[str]

    @property
    def page(self) -> str:
        return self.title.lower().replace(" ", "-")


def render_pages() -> dict[str, str]:
    """Return the text of each page, by its name."""
    subjects = read_subjects()
    check_complete(subjects)
    pages = {"index": render_index(subjects)}
    pages |= {subject.page: render_subject(subject) for subject in subjects}
    pages |= {module: render_module(module) for module in public_modules()[1:]}
    for name in filter(has_page, described_names()):
        module, _, title = name.rpartition(".")
        pages[name] = f"{heading(title)}.. currentmodule:: {module}\n\n{describe(name)}"
    return pages


def read_subjects() -> list[Subject]:
    subjects = []
    for title, items in SUBJECT.findall(inspect.cleandoc(coterie.__doc__) + "\n"):
        names = NAME.findall(" ".join(ITEM.findall(items)))
        subjects.append(Subject(title, textwrap.dedent(items), [f"coterie.{name}" for name in names]))
    return subjects


def check_complete(subjects: list[Subject]) -> None:
    """Refuse a map that omits a module or a name of the package. Deeper modules follow their parents."""
    placed = {name for subject in subjects for name in subject.names}
    required = {name for name in [*public_modules(), *described_names()] if name.count(".") == 1}
    if missing := sorted(required - placed):
        raise LookupError(f"add {', '.join(missing)} to a subject in the docstring of coterie/__init__.py")


def render_index(subjects: list[Subject]) -> str:
    text = heading("Python API") + ".. module:: coterie\n\n"
    for subject in subjects:
        items = NAME.sub(lambda name: link_to(f"coterie.{name[1]}"), subject.items)
        text += heading(f":doc:`{subject.page}`", "-") + f"{items}\n"
    return text + toctree([subject.page for subject in subjects])


def render_subject(subject: Subject) -> str:
    lines = []
    for name in subject.names:
        lines += [name, *(module for module in public_modules() if module.startswith(f"{name}."))]
    children = [name for name in subject.names if name in public_modules() or has_page(name)]
    return f"{heading(subject.title)}.. currentmodule:: coterie\n\n{overview(lines)}{toctree(children)}"


def render_module(module: str) -> str:
    submodules = [name for name in public_modules() if name.rpartition(".")[0] == module]
    names = sorted(exported_names(module), key=str.lower)
    groups = {"Modules": submodules, "Classes": [], "Functions": [], "Constants and types": []}
    for name in names:
        if not inspect.ismodule(resolve(name)):
            groups[group_of(resolve(name))].append(name)
    text = f"{heading(module)}.. automodule:: {module}\n\n"
    for title, group in groups.items():
        if group:
            text += heading(title, "-") + overview(group)
    described = [name for name in names if name in described_names()]
    text += toctree([*submodules, *filter(has_page, described)])
    if on_this_page := [name for name in described if not has_page(name)]:
        text += heading("Details", "-") + "".join(map(describe, on_this_page))
    return text


def group_of(thing: object) -> str:
    if inspect.isclass(thing):
        return "Classes" if is_ours(thing) else "Constants and types"
    return "Functions" if callable(thing) and not typing.get_args(thing) else "Constants and types"


def heading(title: str, rule: str = "=") -> str:
    return f"{title}\n{rule * len(title)}\n\n"


def toctree(pages: list[str]) -> str:
    entries = "".join(f"   {page}\n" for page in pages)
    return f".. toctree::\n   :hidden:\n\n{entries}\n" if pages else ""


def overview(names: list[str]) -> str:
    rows = "".join(f"   * - {link_to(name)}\n     - {summarize(resolve(name))}\n" for name in names)
    return f".. list-table::\n   :class: overview\n\n{rows}\n"


def link_to(name: str) -> str:
    if name in public_modules():
        return f":py:mod:`{name}`"
    title = name.rpartition(".")[2]
    target = name if name in described_names() else find_description(resolve(name))
    return f":py:obj:`{title} <{target}>`" if target else f"``{title}``"


def summarize(thing: object) -> str:
    """Return the first sentence of the docstring, or say what a constant or another library's object is."""
    if kinds := typing.get_args(thing):
        return "One of " + ", ".join(f":py:obj:`~{find_description(kind)}`" for kind in kinds) + "."
    if not is_ours(thing):
        return f"``{public_path(thing) if callable(thing) else repr(thing)}``"
    paragraph = " ".join(inspect.getdoc(thing).partition("\n\n")[0].split())
    return re.split(r"(?<=\.) (?=[A-Z`])", paragraph)[0]


def describe(name: str) -> str:
    thing = resolve(name)
    if not inspect.isclass(thing):
        return f".. auto{'function' if callable(thing) else 'data'}:: {name}\n\n"
    options = [":members:", ":inherited-members:"]
    if foreign := foreign_members(thing):
        options.append(f":exclude-members: {', '.join(foreign)}")
    if public_bases(thing):
        options.append(":show-inheritance:")
    directive = "autoexception" if issubclass(thing, BaseException) else "autoclass"
    return f".. {directive}:: {name}\n" + "".join(f"   {option}\n" for option in options) + "\n"


def foreign_members(kind: type) -> list[str]:
    """Return what a class inherits from Python or another library, whose own reference describes it."""
    owners = {name: base for base in reversed(kind.__mro__) for name in vars(base)}
    inherited = [name for name, owner in owners.items() if not is_ours(owner)]
    # scikit-learn adds methods such as `set_fit_request` to each subclass of its estimators.
    added = [name for name, member in vars(kind).items() if type(member).__module__.startswith("sklearn")]
    return sorted(name for name in inherited + added if name[0] != "_")


def public_bases(kind: type) -> list[str]:
    """Return the names of the nearest base classes that a user can import."""
    names = []
    for base in kind.__bases__:
        if base in (object, typing.Generic) or base.__module__ == "abc":
            continue
        name = find_description(base) if is_ours(base) else public_path(base)
        names += [name] if name else public_bases(base)
    return list(dict.fromkeys(names))


def public_path(thing: type) -> str | None:
    """Return the name under which another library exports a class, such as ``sklearn.cluster.KMeans``."""
    module = thing.__module__.partition("._")[0]
    if thing.__name__[0] == "_" or getattr(sys.modules[module], thing.__name__, None) is not thing:
        return None
    return f"{module}.{thing.__name__}".removeprefix("builtins.")


def has_public_constructor(kind: type) -> bool:
    """Whether users call the class. Others, such as `Lock`, come from a method, and their parameters are private.

    Such a class is a plain value, or its docstring describes its parameters or calls it in an example.
    """
    sign = rf"^ *Parameters\n *---|^ *(>>>|\.\.\.) .*\b{kind.__name__}\("
    return is_value(kind) or re.search(sign, kind.__doc__ or "", re.MULTILINE) is not None


def is_value(kind: type) -> bool:
    return dataclasses.is_dataclass(kind) or issubclass(kind, tuple | BaseException)


def has_page(name: str) -> bool:
    """Functions and plain values are short, so they share the page of their module."""
    if name not in described_names():
        return False
    thing = resolve(name)
    return name.count(".") == 1 or (inspect.isclass(thing) and not is_value(thing))


@functools.cache
def public_modules() -> list[str]:
    names = [module.name for module in pkgutil.walk_packages(coterie.__path__, "coterie.")]
    return ["coterie", *sorted(name for name in names if "._" not in name)]


def exported_names(module: str) -> list[str]:
    return [f"{module}.{name}" for name in import_module(module).__all__]


@functools.cache
def described_names() -> dict[str, object]:
    """Return the names that have an entry. A name that a module only re-exports has its entry in its own module."""
    described: dict[str, object] = {}
    for module in public_modules():
        for name in sorted(exported_names(module), key=is_alias):
            thing = resolve(name)
            if inspect.ismodule(thing) or not is_ours(thing):
                continue
            # Sphinx refuses a class that has two entries.
            is_repeated = inspect.isclass(thing) and any(thing is other for other in described.values())
            if (thing.__module__ == module or "._" in thing.__module__) and not is_repeated:
                described[name] = thing
    return described


def is_alias(name: str) -> bool:
    return getattr(resolve(name), "__name__", None) != name.rpartition(".")[2]


def find_description(thing: object) -> str | None:
    return next((name for name, other in described_names().items() if other is thing), None)


def resolve(name: str) -> object:
    if name in public_modules():
        return import_module(name)
    module, _, attribute = name.rpartition(".")
    return getattr(import_module(module), attribute)


def is_ours(thing: object) -> bool:
    module = thing.__name__ if inspect.ismodule(thing) else getattr(thing, "__module__", "")
    return module.partition(".")[0] == "coterie"
