"""PyTorch pickles a tensor for another process as a file descriptor, which can be fetched only once."""

import json

ROWS = 20
KINDS_OF_CALLS = 6


def test_a_model_predicts_the_same_in_each_kind_of_call(run_on_both_pools):
    expected, actual = run_on_both_pools("predict_rows", str(ROWS), items=ROWS * KINDS_OF_CALLS)
    predictions = json.loads(expected.stdout)
    assert list(predictions.values()) == [predictions["map"]] * KINDS_OF_CALLS
    assert json.loads(actual.stdout) == predictions
    assert "Traceback" not in actual.stderr
