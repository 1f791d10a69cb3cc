"""emcee makes many short maps of a callable object that holds the data."""

WALKERS = 16
STEPS = 100


def test_a_seeded_chain_is_identical(run_on_both_pools):
    expected, actual = run_on_both_pools("fit_line", str(WALKERS), str(STEPS), items=WALKERS * (STEPS + 1))
    assert len(set(expected.stdout.splitlines())) == STEPS
    assert actual.stdout.splitlines() == expected.stdout.splitlines()
    assert actual.stderr == expected.stderr
