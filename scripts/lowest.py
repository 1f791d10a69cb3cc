#!/usr/bin/env python3
"""Print the lowest versions that the package and some extras allow, for pip: scripts/lowest.py ml redis."""

import sys
import tomllib
from pathlib import Path

project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
extras = (need for extra in sys.argv[1:] for need in project["optional-dependencies"][extra])
pins = {need.replace(">=", "==") for need in (*project["dependencies"], *extras)}
# The shell splits the output at spaces, also at those in a marker.
print(*sorted(pin.replace(" ", "") for pin in pins))
