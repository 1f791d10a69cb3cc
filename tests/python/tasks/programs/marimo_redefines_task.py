import marimo

app = marimo.App()


@app.cell
def _():
    import pathlib

    import coterie
    import coterie.tasks

    tasks = coterie.tasks.Tasks("book", coterie.connect("memory:"))
    old = tasks.task(name="version")(lambda: 1)
    return old, pathlib, tasks


@app.cell
def _(old, pathlib, tasks):
    tasks.task(name="version")(lambda: 2)
    pathlib.Path("result").write_text(str(old()))
