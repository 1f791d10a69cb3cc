"""`test_stdlib_parity.py` puts the imports and the pools in front of this program."""

# ruff: noqa: F821

import contextlib

done = fork.RawArray("i", 8)


def work(number):
    time.sleep(0.02)
    done[number] = 1
    return number


def fragile(number):
    while number == 0 and not done[4]:
        time.sleep(0.001)
    return work(number) // number


for kind in Pool, ThreadPool:
    with kind(2) as pool:
        print([*pool.imap_unordered(work, range(7), 4)] in ([0, 1, 2, 3, 4, 5, 6], [4, 5, 6, 0, 1, 2, 3]))
        print(pool.map(work, [0], sys.maxsize), [*pool.imap(work, [0], sys.maxsize)])
        done[:] = [0] * 8
        print(next(pool.imap(work, range(4), 4)), done[:4])
done[:] = [0] * 8
with Processes(2, fork) as executor, contextlib.suppress(ZeroDivisionError):
    list(executor.map(fragile, range(8), chunksize=4))
print(done[4:])
