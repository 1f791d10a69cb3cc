"""Print by how many MB the peak memory grows while the expression in the argument is computed."""

import sys

import numpy as np

import coterie.array as da


class File:
    shape, dtype = (10, 200, 250), np.dtype(float)

    def __getitem__(self, part):
        return np.ones(self.shape)[part]


def peak():
    return (
        next(int(line.split()[1]) for line in open("/proc/self/status") if line.startswith("VmHWM")) // 1000
    )


x = da.concatenate([da.from_array(File()) for _ in range(192)])
before = peak()
eval(sys.argv[1]).compute(threads=2)
print(peak() - before)
