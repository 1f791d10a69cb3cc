import importlib
import pathlib
import sys

import tuned

import coterie
import coterie.bag as db

NAMED = ["tuned.FACTOR", "tuned.OFFSETS"]


def there():
    return db.from_sequence([1]).map(tuned.scale).compute(engine=sys.argv[1], settings=NAMED)[0]


file = pathlib.Path(tuned.__file__)
file.write_text(file.read_text().replace("+ sum", "+ 10 * sum"))
try:
    there()
except coterie.ConfigError as error:
    assert "importlib.reload(tuned)" in str(error)
else:
    raise AssertionError("the edit went unnoticed")
importlib.reload(tuned)

tuned.FACTOR = 5
assert there() == tuned.scale(1) == 5
tuned.OFFSETS.append(1)
assert there() == 15
with coterie.Pool(1, tuned.begin, (100,), engine=sys.argv[1], settings=NAMED) as pool:
    assert pool.apply(tuned.scale, (1,)) == 110
    tuned.FACTOR = 2
    assert pool.apply(tuned.scale, (1,)) == 110
    assert there() == 12
