import dataclasses
import multiprocessing
from dataclasses import MISSING

from markers import EMPTY, END as STOP, LEVEL, SKIP, parse

from coterie import bag


def kind(text, stop=STOP):
    value = parse(text)
    return (
        value is SKIP,
        value is stop,
        value is EMPTY,
        dataclasses.field().default is MISSING,
        LEVEL.name,
        LATE.name,
    )


if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    LEVEL.name = "high"
    LATE = type(LEVEL)("late")
    kinds = bag.from_sequence(["#", ".", "", "word"]).map(kind)
    assert kinds.compute(processes=1) == kinds.compute(scheduler="sync")
    print(bag.from_sequence(["#", "word"]).map(parse).filter(lambda x: x is not SKIP).compute(processes=1))
