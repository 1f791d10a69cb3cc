"""Random choices in forked workers."""

from __future__ import annotations

import pytest

from support.programs import output_of, read_program

PROGRAM = read_program(__file__, "pick_in_forked_children.py")


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_forked_workers_pick_alike_only_with_a_seed() -> None:
    output_of("-c", PROGRAM)
