"""After a test with actors, the process is as it was."""

import pytest

from support.programs import output_of, read_program


@pytest.mark.slow
def test_no_hook_event_or_replacement_stays_behind(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(read_program(__file__, "process_after_actors.py"), encoding="utf-8")
    assert output_of(program, cwd=tmp_path).splitlines()[-3:] == ["passing []", "failing []", "late True"]
