"""`use_engine` gives `settings=` to the methods of a bag that have no such argument."""

import pytest

from support.programs import output_of


@pytest.mark.slow
def test_take_and_iteration_get_the_settings_of_their_block(tmp_path):
    (tmp_path / "fees.py").write_text("RATE = 1\ndef charge(x): return RATE * x")
    (tmp_path / "main.py").write_text("""
import multiprocessing, coterie, fees
if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    fees.RATE = 2
    charges = coterie.bag.from_sequence([1, 2], npartitions=2).map(fees.charge)
    with coterie.use_engine(None, settings=["fees.RATE"]):
        print(*charges.take(1), *charges)
""")
    assert output_of(tmp_path / "main.py").split() == ["2", "2", "4"]
