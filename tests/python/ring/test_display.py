"""How a notebook displays a ring."""

from __future__ import annotations

import base64
import hashlib
import html
import itertools
import math
import pickle
import random
import re
import xml.etree.ElementTree as ET
from typing import Any

import pytest

from coterie.ring import Anchor, BoundedLoad, ConsistentHash, Jump, Ketama, Maglev, Rendezvous
from support.colors import least_distance, rgb

# About seven times the least difference that the eye notices.
CLEAR = 0.14
CIRCLES = [ConsistentHash, Ketama, BoundedLoad]
KINDS = [*CIRCLES, Anchor, Jump, Maglev, Rendezvous]


def rows(ring: Any) -> list[list[str]]:
    return [re.findall("<td>(.*?)</td>", row) for row in ring._repr_html_().split("<tr>")[2:]]


def colors(ring: Any) -> dict[str, str]:
    return {name: re.findall("#[0-9a-f]{6}", bar)[0] for name, *_, bar in rows(ring)}


def owners(ring: Any) -> list[str]:
    """The name that the table gives to the color of each part of the circle."""
    names = {color: name for name, color in colors(ring).items()}
    [data] = re.findall('base64,(.*?)"', ring._repr_html_())
    parts = {}
    for path in ET.fromstring(base64.b64decode(data)).findall(".//{*}path"):
        for wedge in path.attrib["d"].split("M0 0")[1:]:
            numbers = [int(number) for number in wedge.split()]
            start, end = (round(math.atan2(x, -y) / math.tau * 1000) for x, y in (numbers[:2], numbers[-2:]))
            own = dict.fromkeys(range(start % 1000, end % 1000 or 1000), names[path.attrib["fill"]])
            assert not own.keys() & parts.keys()
            parts |= own
    return [parts[position] for position in range(1000)]


@pytest.mark.parametrize("kind", KINDS)
def test_a_ring_shows_each_weight_and_share_and_is_unchanged(kind: Any) -> None:
    weights = {"a": 1, "b": 2 if kind.laws.weights else 1}
    ring = kind(weights)
    before = pickle.dumps(ring)
    expected = [[node, str(weights[node]), f"{share:.1%}"] for node, share in ring.distribution().items()]
    assert [row[:3] for row in rows(ring)] == expected
    assert ("<img" in ring._repr_html_()) == (kind in CIRCLES)
    assert pickle.dumps(ring) == before
    assert rows(kind([])) == []


@pytest.mark.parametrize("kind", CIRCLES)
def test_the_arcs_of_a_node_add_up_to_its_share(kind: Any) -> None:
    ring = kind({"a": 1, "b": 4, "c": 2})
    circle = owners(ring)
    shares = {node: circle.count(node) / len(circle) for node in ring}
    assert shares == pytest.approx(ring.distribution(), abs=0.02)
    assert set(owners(kind(["only"]))) == {"only"}


def test_the_circle_has_the_color_of_a_keys_owner_at_its_hash() -> None:
    ring = ConsistentHash(["a", "b", "c"], replicas=3)
    circle = owners(ring)
    for key in map(str, range(200)):
        position = int(hashlib.md5(key.encode()).hexdigest(), 16) * len(circle) >> 128
        assert ring.get(key) in {circle[(position + step) % len(circle)] for step in (-1, 0, 1)}


def distance(*pictures: dict[str, str]) -> float:
    """The distance of the two closest colors in some pictures. A node that keeps its color counts once."""
    return least_distance(rgb(color) for _, color in {it for picture in pictures for it in picture.items()})


@pytest.mark.parametrize("kind", KINDS)
def test_twenty_nodes_have_different_colors_that_show_on_light_and_dark_pages(kind: Any) -> None:
    names = [f"node-{number}" for number in range(20)]
    before = colors(kind(names))
    assert distance(before | {"light": "#ffffff", "dark": "#111111", "the others": "#999999"}) > 0.08
    for color, page in itertools.product(before.values(), ["#ffffff", "#111111"]):
        assert least_distance([rgb(color), rgb(page)]) > 0.18
    assert colors(kind(names[1:])).items() < before.items()


def test_any_ten_nodes_are_easy_to_tell_apart_whatever_was_shown_before() -> None:
    rng = random.Random(1)
    names = [f"10.0.{one}.{other}:80" for one in range(6) for other in range(6)]
    assert distance(colors(Rendezvous(["10.0.1.2:80", "10.0.2.1:80", "10.0.0.3:80"]))) > CLEAR
    for _ in range(30):
        colors(Jump(rng.sample(names, rng.randint(1, 25))))
        assert distance(colors(Jump(rng.sample(names, 10)))) > CLEAR


@pytest.mark.parametrize(("leaving", "joining"), [(0, 1), (1, 0), (1, 1), (3, 0)])
def test_the_nodes_keep_their_colors_and_a_new_one_looks_like_no_other(leaving: int, joining: int) -> None:
    rng = random.Random(2)
    names = [f"cache-{number}" for number in range(10)]
    for number in range(10):
        nodes = rng.sample(names, 10 - max(0, joining - leaving))
        before = colors(Jump(nodes))
        after = colors(Jump([f"new-{leaving}-{number}"] * joining + nodes[leaving:]))
        assert all(after[name] == before[name] for name in nodes[leaving:])
        assert distance(before, after) > CLEAR


@pytest.mark.parametrize("count", [4, 20, 21, 30, 1000])
def test_all_bars_have_one_scale_and_a_shortened_table_says_what_it_lists(count: int) -> None:
    ring = ConsistentHash([f"node-{number}" for number in range(count)], replicas=8)
    shares = ring.distribution()
    listed = [shares.pop(name) for name, *_ in rows(ring)[:20]]
    assert min(listed) >= max(shares.values(), default=0)
    if shares:
        listed.append(sum(shares.values()))
    widths = [float(re.findall("width:(.*?)px", bar)[0]) for *_, bar in rows(ring)]
    assert widths == pytest.approx([100 * share / max(listed) for share in listed], abs=0.01)
    assert ("the 20 largest shares" in ring._repr_html_()) == (count > 20)


def test_a_thousand_nodes_show_the_largest_and_sum_up_the_others() -> None:
    ring = ConsistentHash(
        {f"node-{number:03}": 50 if number == 700 else 1 for number in range(1000)}, replicas=8
    )
    assert "node-700" in owners(ring)
    assert rows(ring)[-1][:2] == ["980 more", "980"]
    assert sum(float(row[2].rstrip("%")) for row in rows(ring)) == pytest.approx(100, abs=0.5)
    assert len(ring._repr_html_()) < 15_000


def test_names_are_escaped_shortened_and_without_passwords() -> None:
    names = {1: '<b a="&">', 2: "redis://:secret@host:1", 3: "x" * 10_000 + "end"}
    markup, url, long = (row[0] for row in rows(ConsistentHash([1, 2, 3], name=names)))
    assert (markup, url) == (html.escape(names[1]), "redis://***@host:1")
    assert rows(Jump(["$a$"]))[0][0] == "<span>$</span>a<span>$</span>"
    assert (len(long) < 100, long[-4:]) == (True, "xend")
