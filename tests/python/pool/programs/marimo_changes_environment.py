import marimo

app = marimo.App()


@app.cell
def _():
    import os
    import pathlib

    import coterie

    def rate(_):
        return os.environ.get("RATE")

    pool = coterie.Pool(1)
    first = pool.map(rate, [0])
    return first, os, pathlib, pool, rate


@app.cell
def _(first, os, pathlib, pool, rate):
    os.environ["RATE"] = "2"
    pathlib.Path("result").write_text(str(first + pool.map(rate, [0])))
