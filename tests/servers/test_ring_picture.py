"""A ring's circle, as Chromium draws it."""

from __future__ import annotations

import json
import re

import pytest

from coterie.ring import ConsistentHash
from support.browser import open_browser

# Draws an image at twice its size, and counts the colors of the pixels in the band, and beside it.
PIXELS = """async (source) => {
  const image = Object.assign(new Image(), { src: source });
  await image.decode();
  const context = new OffscreenCanvas(500, 500).getContext("2d");
  context.drawImage(image, 0, 0, 500, 500);
  const pixels = new DataView(context.getImageData(0, 0, 500, 500).data.buffer);
  const band = {}, beside = {};
  for (let index = 0; index < 500 * 500; index++) {
    const offset = Math.abs(Math.hypot((index % 500) - 249.5, Math.floor(index / 500) - 249.5) - 200);
    const counts = offset < 30 ? band : offset > 34 ? beside : {};
    const color = "#" + pixels.getUint32(4 * index).toString(16).padStart(8, "0");
    counts[color] = (counts[color] ?? 0) + 1;
  }
  return [band, beside];
}"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with open_browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser


@pytest.mark.parametrize("nodes", [["only"], ["alder", "birch", "cedar", "elm"], range(30), range(1000)])
def test_the_band_has_no_holes_and_each_color_covers_its_share(browser, nodes):
    html = ConsistentHash(nodes)._repr_html_()
    [source] = re.findall('src="(.*?)"', html)
    shares = {f"{color}ff": float(share) for share, color in re.findall(r"([\d.]+)%<.*?(#\w{6})", html)}
    band, beside = browser.evaluate(f"({PIXELS})({json.dumps(source)})")
    assert list(beside) == ["#00000000"]
    assert band.keys() <= shares.keys()
    drawn = {color: 100 * band.get(color, 0) / sum(band.values()) for color in shares}
    assert drawn == pytest.approx(shares, abs=3)
