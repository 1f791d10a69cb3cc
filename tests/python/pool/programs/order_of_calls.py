"""`test_stdlib_parity.py` puts the imports and the pools in front of this program."""

# ruff: noqa: F821

rows = []


def write(row):
    time.sleep(0.005)
    rows.append(row)


def read(_):
    return rows[:]


for kind in Pool, ThreadPool:
    with kind(1) as pool:
        pool.map_async(write, range(10))
        for row in "abc":
            pool.apply_async(write, (row,))
        pool.starmap_async(write, zip("def"), callback=len)
        pool.apply_async(write, "g", callback=id)
        pool.apply_async(write, "h")
        print(pool.map(read, [0]))
with Threads(1) as executor:
    executor.map(write, range(8))
    print(executor.submit(read, 0).result())
