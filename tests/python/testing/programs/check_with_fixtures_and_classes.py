import pytest

import coterie.testing


class TestLeaders:
    @pytest.mark.parametrize("members", [1, 3])
    @coterie.testing.worlds(seeds=3, members=3, faults=[])
    def test_there_is_one(self, members, world, tmp_path):
        assert tmp_path.is_dir() and members in (1, 3)
        assert world.run_until(lambda world: world.leader, seconds=5)


@coterie.testing.worlds(seeds=3)
def test_that_skips(world):
    pytest.skip("not today")


@coterie.testing.worlds(seeds=3, seconds=2.0)
def test_that_lets_no_time_pass(world):
    world.invariant("there is time", lambda world: world.now < 1.5)
