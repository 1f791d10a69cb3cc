"""Coterie reads the names in bytecode as `dis` does."""

import pytest

from coterie._base.inspection.bytecode import operand_names


@pytest.mark.parametrize("count", [0, 1, 126, 127, 300])
def test_the_globals_of_a_function_are_found_however_many_there_are(count):
    names = {f"name{number}" for number in range(count)}
    calls = ", ".join(f"{name}(item.size)" for name in names)
    source = f"def function(item):\n global total\n total = 1\n while item: [{calls}]"
    code = compile(source, "<test>", "exec")
    assert operand_names(code, "LOAD_GLOBAL") == names
    assert operand_names(code, "STORE_GLOBAL") == {"total"}
    assert operand_names(code, "STORE_ATTR") == operand_names(code, "NO_OPERATION") == set()
