"""Fit a line with emcee, and print each step of all walkers. The arguments are the numbers of walkers and steps."""

import multiprocessing
import sys

import emcee
import numpy as np


def compute_log_probability(parameters, x, y):
    slope, intercept = parameters
    residuals = y - (slope * x + intercept)
    return -0.5 * np.sum(residuals**2), residuals.max()


def main(walkers, steps):
    random = np.random.RandomState(0)
    x = np.linspace(0, 10, 10_000)  # large enough for shared memory
    y = 2 * x + 1 + random.normal(size=x.size)
    start = emcee.State(random.normal(size=(walkers, 2)), random_state=random.get_state())
    with multiprocessing.Pool(2) as pool:
        sampler = emcee.EnsembleSampler(walkers, 2, compute_log_probability, args=(x, y), pool=pool)
        for state in sampler.sample(start, iterations=steps):
            print(state.coords.tolist(), state.log_prob.tolist(), state.blobs.tolist())


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
