"""HTML tables for notebooks. They set no colors, so they follow the notebook's theme."""

from __future__ import annotations

from collections.abc import Iterable
from html import escape

from coterie._base.address import without_password

#: The most nodes that a table lists one by one.
ROWS_MAX = 20

_LABEL_MAX = 80


def table(caption: str, titles: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a table. The caption is plain text; the titles and the cells are HTML."""
    head = "".join(f"<th>{title}</th>" for title in titles)
    cells = ("".join(f"<td>{cell}</td>" for cell in row) for row in rows)
    body = "".join(f"<tr>{row}</tr>" for row in cells)
    return f"<table><caption>{escape(caption)}</caption><tr>{head}</tr>{body}</table>"


def label(text: str) -> str:
    """Return a user's text as HTML for a cell: shortened, and without a URL's password, since notebooks are shared."""
    text = without_password(text)
    if len(text) > _LABEL_MAX:
        # Names often differ only at their end.
        text = f"{text[: _LABEL_MAX // 2]}…{text[-_LABEL_MAX // 2 :]}"
    # Notebooks typeset the text between two dollar signs as a formula, unless an element separates them.
    return escape(text).replace("$", "<span>$</span>")
