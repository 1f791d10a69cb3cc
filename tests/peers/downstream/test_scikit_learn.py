"""scikit-learn searches through joblib, with a class from `__main__`, nested parallel calls and fits that fail."""

import json

from support.programs import output_of, run_python

FAILED = -1


def test_a_grid_search_has_the_results_of_loky():
    expected = json.loads(output_of("-m", "search_grid", "loky"))
    done = run_python("-m", "search_grid", "coterie")
    assert done.returncode == 0, done.stderr
    assert "settings=" not in done.stderr
    actual = json.loads(done.stdout)
    assert expected.pop("share_on_coterie") == [0, 0, FAILED] * 2
    assert actual.pop("share_on_coterie") == [1, 1, FAILED] * 2
    assert actual == expected
