"""Apply a PyTorch model in each kind of call, to as many rows as the argument says, and print the results as JSON."""

import functools
import json
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor

import torch


@torch.no_grad()
def predict_row(model, row):
    return model(row)


def store_prediction(model, row, output):
    output.copy_(predict_row(model, row))


def main(count):
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 2))
    rows = list(torch.randn(count, 4))
    outputs = list(torch.zeros(count, 2).share_memory_())
    predict = functools.partial(predict_row, model)
    results = {"shared memory": outputs}
    with multiprocessing.Pool(2) as pool:
        results["map"] = pool.map(predict, rows)
        results["imap"] = list(pool.imap(predict, rows))
        results["starmap"] = pool.starmap(predict_row, [(model, row) for row in rows])
        results["apply"] = [pool.apply(predict, (row,)) for row in rows]
        pool.starmap(functools.partial(store_prediction, model), zip(rows, outputs, strict=True))
    with ProcessPoolExecutor(2) as executor:
        results["executor"] = list(executor.map(predict, rows))
    print(json.dumps({call: torch.stack(tensors).tolist() for call, tensors in results.items()}))


if __name__ == "__main__":
    main(int(sys.argv[1]))
