"""The private modules of earlier releases lead to modules that exist."""

from __future__ import annotations

from importlib import import_module

import pytest

from coterie._base import former


@pytest.mark.parametrize("module", former._HOMES)
def test_every_target_of_a_former_module_exists(module: str) -> None:
    # A name that no target has makes the hook import all of them.
    assert not hasattr(import_module(f"coterie.{module}"), "no_such_name")


def test_the_guard_sees_a_missing_target(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(former._HOMES, "_removed", ("client", "_missing"))
    module = former.FormerModules().create_module(former.FormerModules().find_spec("coterie._removed"))
    with pytest.raises(ModuleNotFoundError, match="_missing"):
        hasattr(module, "no_such_name")
