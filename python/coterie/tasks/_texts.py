"""Makes the texts of jobs safe for a log."""

from __future__ import annotations

import re

# Control characters, line separators, and the marks that change the direction of text.
_CONTROLS = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def escape_line(text: str) -> str:
    """Escape the control characters in a job's text, which could forge a line of the log or command a terminal."""
    return text if text.isprintable() else _CONTROLS.sub(lambda match: ascii(match[0])[1:-1], text)


def escape_lines(text: str) -> str:
    """Do as `escape_line` does, but keep the line breaks of a traceback."""
    return "\n".join(map(escape_line, text.split("\n")))
