"""Functions that run after the program's own exit handlers.

`atexit` runs the newest handler first, so `import coterie` imports this module at once.
"""

from __future__ import annotations

import atexit
from collections.abc import Callable

#: The functions, in the order in which they run.
last_at_exit: list[Callable[[], None]] = []


@atexit.register
def _run() -> None:
    for function in last_at_exit:
        function()
