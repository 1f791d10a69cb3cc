"""Makes all partitions that read the same remote file in one computation read the same version of it.

A task looks the version up, and each partition compares it with what it gets. The version from the bag's creation would
not do, because a file may be replaced between two computations.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from coterie._base.versions import Version
from coterie.bag._files import Text
from coterie.bag._parquet import records
from coterie.bag._storage import Options, PinnedOptions, is_remote, look_up_version
from coterie.bag._tasks import Call, Expression, Piece, Task, call, once

#: A path, and the text of its options, which may name the server.
FileKey = tuple[str, str]


def remote_files(node: Call | Task) -> list[FileKey]:
    """Return the remote files that a call itself reads without a pinned version."""
    if type(node) is not Call or not node.args:
        return []
    if _reads_parquet(node) and len(node.args) > 2 and type(node.args[2]) is not Call:
        files = [(node.args[0], node.args[2])]
    elif type(node.args[0]) is Text and node.function is not _pin_text:
        files = [(text.path, text.options) for text in node.args if type(text) is Text]
    else:
        return []
    return [_key_of(path, options) for path, options in files if is_remote(path)]


def is_lookup(task: Task) -> bool:
    """Whether a task only looks up the version of a file."""
    return any(type(one) is Call and one.function is look_up_version for one in task.expression.args)


class Pins:
    """The tasks that look up the versions of the files that some calls read more than once."""

    def __init__(self, nodes: Iterable[Call | Task]) -> None:
        self._counts = Counter(key for node in nodes for key in remote_files(node))
        self._tasks: dict[FileKey, Piece] = {}

    def pin(self, node: Call) -> Call:
        """Return a call that reads the chosen versions."""
        if _reads_parquet(node):
            path, columns, options, *others = node.args
            if (versions := self._look_up(path, options)) is not None:
                options = call(PinnedOptions, options, versions)
            return node._replace(args=(path, columns, options, *others))
        return node.changed(self._pin_argument)

    def _pin_argument(self, text: Expression) -> Expression:
        versions = self._look_up(text.path, text.options) if type(text) is Text else None
        return text if versions is None else call(_pin_text, text, versions)

    def _look_up(self, path: str, options: Options) -> Piece | None:
        key = _key_of(path, options)
        if self._counts[key] > 1 and key not in self._tasks:
            self._tasks[key] = once(call(look_up_version, path, options))
        return self._tasks.get(key)


def _reads_parquet(node: Call) -> bool:
    return node.function is records


def _key_of(path: str, options: Options) -> FileKey:
    return path, repr(options)


def _pin_text(text: Text, versions: Iterable[Version]) -> Text:
    return text._replace(options=PinnedOptions(text.options, versions))
