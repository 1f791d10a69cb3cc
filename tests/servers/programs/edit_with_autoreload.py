"""Edits a module between the cells of an IPython shell, and prints what a worker computes after each edit."""

import os
import sys
from pathlib import Path

from IPython.core.interactiveshell import InteractiveShell

from coterie import bag

FIRST = "import math\ndef f(x): return math.floor({})\n"
SECOND = FIRST + "def g(x): return {}\n"
os.chdir(Path(__file__).parent)  # a shell has no script
file = Path("edited.py")
shell = InteractiveShell.instance()
shell.user_ns["show"] = lambda f: print(*bag.from_sequence([0]).map(f).compute(engine=sys.argv[1]))
shell.run_cell("%load_ext autoreload\n%autoreload 2")
edits = [(FIRST.format(n), "f") for n in (1, 2, 3)] + [(SECOND.format(3, n), "g") for n in (4, 5)]
for number, (text, name) in enumerate(edits, 1):
    file.write_text(text)
    os.utime(file, (number, number))
    shell.run_cell("import edited").raise_error()
    shell.run_cell(f"show(edited.{name})").raise_error()
