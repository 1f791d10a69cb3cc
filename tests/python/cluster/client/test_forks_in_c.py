"""Clients work after a fork that skips Python's hooks. `tests/peers/downstream` has the tests with uWSGI itself."""

import pytest

import coterie
from support.programs import output_of, read_program

pytestmark = [pytest.mark.slow, pytest.mark.unix("fork")]


@pytest.mark.parametrize("use", ["key", "cached read", "queue", "lock", "nothing"])
def test_a_child_uses_what_it_has_inherited_and_leaves_the_parent_alone(tmp_path, use):
    output_of("-c", read_program(__file__, "fork_in_c.py"), f"local:{tmp_path}", use)


def test_the_child_of_a_thread_notices_the_fork_at_its_first_request(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        output_of("-c", read_program(__file__, "fork_thread_in_c.py"), member.url)
