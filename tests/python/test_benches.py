"""`make bench` writes the tables of the docs and of the README."""

import ast
import json
import pkgutil
import re
import shutil
from pathlib import Path
from xml.etree import ElementTree as ET

import publish
import pytest

from support.browser import open_browser

ROOT = Path(__file__).parents[2]


def test_each_name_that_a_benchmark_imports_from_the_package_exists() -> None:
    pytest.importorskip("coterie.ml", exc_type=ImportError)
    names = {
        f"{node.module}.{alias.name}"
        for file in (ROOT / "benches").glob("*.py")
        for node in ast.walk(ast.parse(file.read_bytes()))
        if isinstance(node, ast.ImportFrom) and node.module.partition(".")[0] == "coterie"
        for alias in node.names
    }
    assert names
    for name in names:
        pkgutil.resolve_name(name)


def test_a_table_shows_losses_in_bold_and_the_range_of_rounds_that_differ() -> None:
    figures = [
        publish.Figure("start", "peer", "s", [0.02, 0.02], [0.04, 0.04]),
        publish.Figure("put", "peer", "/s", [1000, 1000, 1000], [7000, 8000, 12_345]),
    ]
    assert publish.table(figures).splitlines() == [
        "| Workload | Coterie | Speedup over peer |",
        "|---|---|---|",
        "| start | 40.0 ms | **0.50** |",
        "| put | 8,000/s | 8.0 (7.0–12) |",
        "| *geometric mean* |  | 2.0 |",
    ]


@pytest.mark.parametrize(
    ("rounds", "cell"),
    [
        ([0.9, 1.3, 1.5], "1.3 (0.90–1.5, level)"),
        ([0.6, 0.7, 1.2], "0.70 (0.60–1.2, level)"),
        ([0.98, 1.1, 1.12], "1.1 (level)"),
        ([1.04, 1.3, 1.5], "1.3 (1.0–1.5, level)"),
        ([1.06, 1.3, 1.5], "1.3 (1.1–1.5)"),
        ([0.6, 0.7, 0.99], "**0.70** (0.60–0.99)"),
    ],
)
def test_a_speedup_is_level_if_its_rounded_range_includes_one(rounds: list[float], cell: str) -> None:
    figure = publish.Figure("start", "peer", "s", rounds, [1, 1, 1])
    assert publish.table([figure]).splitlines()[2] == f"| start | 1.00 s | {cell} |"


def test_a_workload_has_one_row_for_all_its_peers() -> None:
    figures = [
        publish.Figure("put", "slow", "/s", [100], [200]),
        publish.Figure("put", "fast", "/s", [400], [200]),
    ]
    assert publish.table(figures).splitlines()[2:] == ["| put | 200/s | slow: 2.0; fast: **0.50** |"]


def test_an_abridged_table_keeps_the_extremes_every_loss_and_the_mean_of_all() -> None:
    speedups = [4, 0.5, 32, 0.125, 2, 16, 0.25, 8]
    figures = [publish.Figure(f"at {each}", "peer", "/s", [1], [each]) for each in speedups]
    *rows, mean = publish.table(figures, is_abridged=True).splitlines()[2:]
    assert [row.split()[2] for row in rows] == ["0.5", "32", "0.125", "16", "0.25"]
    assert mean == "| *geometric mean of all 8* |  | 2.2 |"


def test_an_abridged_table_counts_its_losses_if_they_are_many() -> None:
    speedups = [each / 20 for each in range(1, 12)] + [2, 3, 4]
    figures = [publish.Figure(f"at {each}", "peer", "/s", [1], [each]) for each in speedups]
    *rows, mean = publish.table(figures, is_abridged=True).splitlines()[2:]
    assert [row.split()[2] for row in rows] == ["0.05", "0.1", "3", "4"]
    assert mean.startswith("| *geometric mean of all 14*, with 11 losses |")


def test_a_run_of_one_table_changes_only_that_table(tmp_path: Path) -> None:
    (tmp_path / "docs/pictures").mkdir(parents=True)
    for page in ["README.md", "docs/benchmarks.md"]:
        shutil.copy(ROOT / page, tmp_path / page)
    publish.write({"programs": [publish.Figure("program", "multiprocessing", "s", [77], [1])]}, tmp_path)
    before, after = (set((root / "README.md").read_text("utf-8").splitlines()) for root in (ROOT, tmp_path))
    assert after == before
    before, after = (
        set((root / "docs/benchmarks.md").read_text("utf-8").splitlines()) for root in (ROOT, tmp_path)
    )
    assert "| program | 1.00 s | 77 |" in after
    assert all("77" in line or "---" in line or "Workload" in line for line in after - before)


def test_the_readme_and_the_chart_label_geometric_means_and_level_results(tmp_path: Path) -> None:
    (tmp_path / "docs/pictures").mkdir(parents=True)
    for page in ["README.md", "docs/benchmarks.md"]:
        shutil.copy(ROOT / page, tmp_path / page)
    tables = {name: [publish.Figure("other", "slow", "s", [99], [1])] for name in publish.TABLES}
    for _, name, part in publish.HEADLINES:
        tables[name].append(publish.Figure(part, "multiprocessing", "s", [0.9, 2, 3], [1, 1, 1]))
    tables["programs"].append(publish.Figure("second", "multiprocessing", "s", [8], [1]))
    publish.write(tables, tmp_path)
    readme = (tmp_path / "README.md").read_text("utf-8")
    assert "| 14 programs on a pool, geometric mean | multiprocessing | 4.0 |" in readme
    assert "| starting a pool | multiprocessing | level |" in readme
    labels = list(ET.parse(tmp_path / "docs/pictures/speed.svg").getroot().itertext())
    assert "14 programs on a pool, geometric mean (multiprocessing)" in labels
    assert labels.count("level") == len(publish.HEADLINES) - 1
    bars = ET.parse(tmp_path / "docs/pictures/speed.svg").findall("{*}rect[@height='12']")
    assert sum(float(bar.get("width")) > 0 for bar in bars) == 1


def test_each_row_of_the_readme_names_the_fastest_peer_that_syncs() -> None:
    speedups = {"slow": 9, "fast": 0.5, "middle": 2, "PySyncObj tuned": 0.1}
    tables = {name: [] for name in publish.TABLES}
    for _, name, part in publish.HEADLINES:
        tables[name] += [publish.Figure(part, peer, "s", [each], [1]) for peer, each in speedups.items()]
    assert {(row.peer, row.speedup) for row in publish.headlines(tables)} == {("fast", 0.5)}


def test_a_run_replaces_each_table_and_the_chart_and_no_other_text(tmp_path: Path) -> None:
    (tmp_path / "docs/pictures").mkdir(parents=True)
    pages = ["README.md", "docs/benchmarks.md"]
    for page in pages:
        shutil.copy(ROOT / page, tmp_path / page)
    tables = {name: [publish.Figure(f"row of {name}.", "slow", "s", [99], [1])] for name in publish.TABLES}
    for _, name, part in publish.HEADLINES:
        tables[name].append(publish.Figure(part, "peer", "s", [7], [1]))
    publish.write(tables, tmp_path)
    before, after = ("".join((root / page).read_text("utf-8") for page in pages) for root in (ROOT, tmp_path))
    assert all(f"| row of {name}. |" in after for name in tables)
    assert all(f"| {title} | peer | 7.0 |" in after for title, *_ in publish.HEADLINES)
    between = re.compile(r"(?s)<!-- figures.*?end of figures -->")
    assert between.sub("", after) == between.sub("", before)
    chart = "".join(ET.parse(tmp_path / "docs/pictures/speed.svg").getroot().itertext())
    assert chart.count("7.0×") == len(publish.HEADLINES)


@pytest.mark.slow
def test_the_chart_clips_no_label_in_a_wide_font(tmp_path: Path) -> None:
    rows = [
        publish.Headline(title, peer, 0.012 * 3**n) for n, (title, peer, *_) in enumerate(publish.HEADLINES)
    ]
    chart = publish.chart([*rows, publish.Headline("a very long title " * 9, "peer", 1.0)])
    page = f"<style>text {{ font: bold 16px monospace }}</style>{chart}"
    boxes = "[...document.querySelectorAll('text')].map(t => t.getBBox()).map(b => [b.x, b.x + b.width])"
    with open_browser(tmp_path) as browser:
        spans = browser.evaluate(f"document.body.innerHTML = {json.dumps(page)}; {boxes}")
    assert len(spans) == 2 * len(rows) + 3
    assert all(2 < left < right < 638 for left, right in spans)
