"""What Coterie reads from the user's program."""

from types import ModuleType

import pytest

from coterie._base.inspection.bytecode import global_names, operand_names
from coterie._base.inspection.imports import find_imports
from coterie._base.inspection.objects import read_closure, read_namespace, stored_attributes
from coterie._base.inspection.origins import is_from_index, is_in_packages_directory, is_user_code
from coterie._base.inspection.sources import syntax_tree


# The last two columns are what 0.7.0 has decided. Seeds and stored fingerprints depend on them.
@pytest.mark.parametrize(
    ("directory", "metadata", "is_users", "is_simulated", "is_in_fingerprint"),
    [
        ("project", {}, True, True, True),
        ("ml-packages", {}, True, True, False),
        ("editable", {"RECORD": "__editable__.shop.pth,,\n", "direct_url.json": "{}"}, True, True, True),
        ("vendor", {"RECORD": "shop/{file},,\n"}, False, True, True),
        ("site-packages", {"RECORD": "shop/{file},,\n"}, False, False, False),
        ("site-packages", {"RECORD": "shop/{file},,\n", "direct_url.json": "{}"}, False, True, False),
        ("dist-packages", {}, False, False, False),
    ],
)
@pytest.mark.parametrize(("name", "file"), [("shop", "__init__.py"), ("shop.cart", "cart.py")])
def test_whose_code_a_module_is(
    tmp_path, directory, metadata, is_users, is_simulated, is_in_fingerprint, name, file
):
    info = tmp_path / directory / "shop-1.0.dist-info"
    info.mkdir(parents=True)
    for key, text in metadata.items():
        (info / key).write_text(text.format(file=file) if key == "RECORD" else text)
    module = ModuleType(name)
    module.__file__ = str(tmp_path / directory / "shop" / file)
    assert is_user_code(module) is is_users
    assert is_from_index(module.__file__) is not is_simulated
    assert is_in_packages_directory(module.__file__) is not is_in_fingerprint


class Slotted:
    __slots__ = ("__hidden", "empty", "size")

    def __init__(self):
        self.size = 1
        self.__hidden = 2


class Lazy(Slotted):
    def __getattribute__(self, name):
        pytest.fail(f"{name} was loaded")


def test_attributes_are_read_without_running_any_code():
    lazy = Lazy()
    lazy.color = "red"
    assert stored_attributes(lazy) == {"size": 1, "_Slotted__hidden": 2, "color": "red"}
    assert read_namespace(Slotted()) == read_namespace(None) == {}
    assert "__getattribute__" in read_namespace(Lazy)


def test_names_include_those_of_nested_functions():
    code = compile("lambda: (shop.rate, lambda: tax)", "", "eval")
    assert global_names(code) == ["shop", "rate", "tax"]
    assert operand_names(code, "LOAD_GLOBAL") == {"shop", "tax"}


def test_a_file_that_is_no_longer_python_has_an_empty_tree():
    assert syntax_tree("def f(:").body == []


def test_imports_are_found_in_the_order_on_which_stored_fingerprints_depend():
    source = "import a.b\nfrom ... import beyond\ndef f():\n from .c import d, e"
    names = find_imports(compile(source, "<test>", "exec"), "shop")
    assert names == ["shop", "shop.c", "shop.c.d", "shop.c.e", "a", "a.b"]


def test_a_closure_lacks_the_variables_that_have_no_value_yet():
    def function():
        return early, late

    early = 1
    assert read_closure(function) == {"early": 1}
    late = 2
    assert read_closure(function) == {"early": 1, "late": 2}
