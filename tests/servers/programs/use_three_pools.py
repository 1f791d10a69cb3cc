import sys

import helper
import numpy as np

import coterie
from coterie._distributed.engines import open_engine
from coterie._distributed.graph import Task

factor, generator = 1, np.random.default_rng(0)


def set_up(value):
    global factor
    factor = value


def scaled(number):
    return helper.Box(number * factor)


class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count


address = sys.argv[1]
with (
    coterie.Pool(2, set_up, (10,), engine=address) as tens,
    coterie.Pool(2, set_up, (7,), engine=address) as sevens,
    coterie.Pool(engine=address) as plain,
):
    for _ in range(2):
        values = [[box.value for box in pool.map(scaled, [1, 2, 3])] for pool in (tens, sevens, plain)]
        assert values == [[10, 20, 30], [7, 14, 21], [1, 2, 3]], values
    assert [plain.apply(Counter().add) for _ in range(4)] == [1] * 4
    assert len(set(plain.map(lambda _: generator.random(), range(12), chunksize=1))) >= 6
    boxes = [Task("box", helper.Box, number) for number in range(6)]
    print(open_engine(plain).run([Task("total", helper.total, boxes)]))
