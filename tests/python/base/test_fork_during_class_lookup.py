"""The compiled module looks up Python's classes only once. A fork during such a lookup must not block the child."""

import pytest

from support.programs import read_program, run_python

PROGRAM = read_program(__file__, "fork_during_class_lookup.py")


@pytest.mark.slow
@pytest.mark.unix("fork")
@pytest.mark.parametrize(
    "use", ['ring.get("key")', "Faults.swarm().draw(1, members=3)"], ids=["exception", "dataclass"]
)
def test_a_child_goes_on_if_a_thread_was_at_a_first_use_during_the_fork(use):
    done = run_python("-Wignore::DeprecationWarning", "-c", PROGRAM, use)
    assert (done.returncode, done.stderr) == (0, "")
