"""Keys, transactions and watches in etcd. Coterie shows etcd's own revisions."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any

from coterie._base.system.clocks import now
from coterie._cluster.backends.core import covered, is_within, key_range, value_bytes
from coterie._cluster.backends.etcd.lock_keys import (
    Range,
    gaps,
    is_lock_key,
    key_question,
    needs_value,
    no_leases,
    no_new_keys,
    spares_locks,
)
from coterie._cluster.backends.etcd.server import EtcdServer, Json, text_of
from coterie._cluster.backends.etcd.watch import EtcdWatch, decode_entry
from coterie._cluster.backends.keys import Keys, TooLargeError
from coterie._cluster.backends.records import condition
from coterie._cluster.client.cores import PRESENT, STEPS_MAX, Compare, PlainStep, RangeReply, TransactionReply
from coterie._cluster.client.keys import encoded, without_recipes
from coterie._cluster.client.values import Entry, Key, RawEntry, Value
from coterie.exceptions import AuthError, CompactedError

# The maximum number of entries in one response.
_PAGE = 10_000
# How often a deletion by prefix is tried while keys that could be locks keep appearing in its range.
_TRIES = 20
_USE_DELETE = "use a longer prefix, or kv.delete(prefix=...) outside a transaction"
_TOO_MANY = f"with the locks that it must spare, the transaction exceeds {STEPS_MAX} steps: {_USE_DELETE}"

_COMPARISONS = {"==": "EQUAL", "!=": "NOT_EQUAL", ">": "GREATER", "<": "LESS"}
_TARGETS = {"value": "VALUE", "version": "VERSION", "create_revision": "CREATE", "mod_revision": "MOD"}


class EtcdKeys(EtcdServer, Keys):
    """The key-value store of an etcd cluster."""

    def entry(self, key: Key, revision: int | None, timeout: float) -> RawEntry | None:
        question = {"key": text_of(encoded(key)), "revision": str(revision or 0)}
        entries = self.request("kv/range", question, timeout).get("kvs", [])
        return decode_entry(entries[0]) if entries else None

    def _write(self, path: str, question: Json, timeout: float) -> Json:
        """Send a write at most once, because etcd cannot tell a duplicate from a new write."""
        until = now() + timeout
        self.check_connection(timeout)
        steps = [*question["success"], *question["failure"]] if path == "kv/txn" else []
        if ranges := {keys for step in steps if (keys := _deleted_range(step))}:
            return self._write_around_locks(question, ranges, timeout)
        return self.request(path, question, until - now(), changes=True)

    def _write_around_locks(self, question: Json, ranges: set[Range], timeout: float) -> Json:
        """Run a transaction whose deletions of `ranges` spare the keys of locks.

        Each range is cut at the known locks, and guards require that no lock is in what remains.
        """
        # The keys of each range that had a lease at `revision`. At first, assume none.
        leased: dict[Range, dict[bytes, Entry]] = {keys: {} for keys in ranges}
        revision = 0
        for _ in range(_TRIES):
            cuts, guards = _cut(leased, revision)
            groups = {
                branch: [cuts.get(_deleted_range(step), [step]) for step in question[branch]]
                for branch in ("success", "failure")
            }
            inner = question | {branch: [*chain(*each)] for branch, each in groups.items()}
            # Conditions need a nested transaction, which shares etcd's limit on steps with the guards.
            is_nested = bool(question["compare"])
            if max(map(len, inner.values())) + is_nested * len(guards) > STEPS_MAX:
                raise TooLargeError(_TOO_MANY)
            # Fetch the latest keys with the failure, so that few others can appear before the next try.
            latest = {"min_mod_revision": str(revision + 1), "keys_only": True}
            outer = {
                "compare": guards,
                "success": [{"request_txn": inner}] if is_nested else inner["success"],
                "failure": [{"request_range": key_question(*keys) | latest} for keys in leased if revision],
            }
            response = self.request("kv/txn", outer, timeout, changes=True)
            if response.get("succeeded", False):
                result: Json = response["responses"][0]["response_txn"] if is_nested else response
                answers = iter(result.get("responses", []))
                ran = groups["success" if result.get("succeeded", False) else "failure"]
                joined = [_joined([*islice(answers, len(group))]) for group in ran]
                return result | {"header": response["header"], "responses": joined}
            for at, (keys, entries) in enumerate(leased.items()):
                if revision:
                    rows = [*map(decode_entry, response["responses"][at]["response_range"].get("kvs", []))]
                else:
                    rows = [*self._leased(keys, timeout)]
                entries.update((each[0], Entry(*each)) for each in self._completed(rows, None, timeout))
            revision = int(response["header"]["revision"])
        raise TooLargeError(f"keys that may be locks keep appearing under the prefix: {_USE_DELETE}")

    def _leased(self, keys: Range, timeout: float) -> list[Entry]:
        """Return the entries of a range that have a lease, without their values."""
        pages = self._pages(keys, None, timeout)
        return [entry for entries, _ in pages for each in entries if (entry := Entry(*each)).lease]

    def _completed(self, entries: list[RawEntry], revision: int | None, timeout: float) -> list[RawEntry]:
        """Add the values that `is_lock_key` needs to a listing."""
        reads = [
            {"request_range": {"key": text_of(entry[0]), "revision": str(revision or 0)}}
            for entry in entries
            if needs_value(entry)
        ]
        whole: dict[bytes, RawEntry] = {}
        for at in range(0, len(reads), STEPS_MAX):
            response = self.request("kv/txn", {"success": reads[at : at + STEPS_MAX]}, timeout)
            whole |= {entry[0]: entry for found in transaction_reply(response)[1] for entry in found}
        return [whole.get(entry[0], entry) for entry in entries]

    def _without_locks(self, entries: list[RawEntry], revision: int, timeout: float) -> list[RawEntry]:
        """Return the entries of a listing that are not those of locks."""
        completed = self._completed(entries, revision, timeout)
        return [entry for entry, whole in zip(entries, completed, strict=True) if not is_lock_key(whole)]

    def _pages(
        self, keys: Range, revision: int | None, timeout: float
    ) -> Iterator[tuple[list[RawEntry], int]]:
        """Yield all entries of a range without their values, at one revision, and that revision."""
        low, high = keys
        while True:
            entries, more, _, present = self._page(
                (low, high), revision, timeout, limit=_PAGE, keys_only=True
            )
            revision = revision or present
            yield entries, revision
            if not more:
                return
            low = entries[-1][0] + b"\0"

    def _page(self, keys: Range, revision: int | None, timeout: float, **options: object) -> RangeReply:
        """Read a range in one request, with the keys of locks."""
        asked = {**key_question(*keys), "revision": str(revision or 0), **options}
        response = self.request("kv/range", asked, timeout)
        entries = [decode_entry(entry) for entry in response.get("kvs", [])]
        count = int(response.get("count", 0))
        return entries, response.get("more", False), count, int(response["header"]["revision"])

    def range(self, *question: Any) -> RangeReply:
        start, end, prefix, limit, descending, keys_only, count_only, revision, timeout = question
        if question[:-1] == PRESENT:
            return [], False, 0, self._present(timeout)
        low, high = key_range(start, end, prefix=prefix)
        if count_only:
            return [], False, *self._count((low, high), revision, timeout)
        order = {"sort_order": "DESCEND", "sort_target": "KEY"} if descending else {}
        is_sparing = spares_locks(low)
        size = min(limit or _PAGE, _PAGE)
        while True:
            page = self._page((low, high), revision, timeout, limit=size, keys_only=keys_only, **order)
            entries, more, count, present = page
            revision = revision or present
            shown = self._without_locks(entries, revision, timeout) if is_sparing else entries
            if shown or not more:
                return shown, more, count, revision
            # Go on, because the caller takes an empty page for the end of the range.
            low, high = (low, entries[-1][0]) if descending else (entries[-1][0] + b"\0", high)

    def _present(self, timeout: float) -> int:
        """Return the current revision."""
        try:
            response = self.request("kv/range", {"key": "AA=="}, timeout)
        except AuthError:
            # A user with limited access can still get the revision from an empty transaction. It may be slightly stale.
            response = self.request("kv/txn", {}, timeout)
        return int(response["header"]["revision"])

    def _count(self, keys: Range, revision: int | None, timeout: float) -> tuple[int, int]:
        """Return the number of keys in a range, and the revision of the read. Keys are listed only if some have leases."""
        if not spares_locks(keys[0]):
            return self._page(keys, revision, timeout, count_only=True)[2:]
        parts = without_recipes(*keys)
        if revision is None:
            counts = [{"request_range": {**key_question(*part), "count_only": True}} for part in parts]
            response = self.request(
                "kv/txn", {"compare": [*map(no_leases, parts)], "success": counts}, timeout
            )
            revision = int(response["header"]["revision"])
            if response.get("succeeded", False):
                return sum(
                    int(it["response_range"].get("count", 0)) for it in response["responses"]
                ), revision
        pages = (page for part in parts for page in self._pages(part, revision, timeout))
        return sum(len(self._without_locks(*page, timeout)) for page in pages), revision

    def _names(self, low: bytes, high: bytes | None, timeout: float) -> list[bytes]:
        pages = self._pages((low, high), None, timeout)
        return [entry[0] for page in pages for entry in self._without_locks(*page, timeout)]

    def _commit(
        self,
        compares: Sequence[Compare],
        success: Sequence[PlainStep],
        failure: Sequence[PlainStep],
        timeout: float,
    ) -> TransactionReply:
        response = self._write("kv/txn", transaction_question(compares, success, failure), timeout)
        return transaction_reply(response)

    def compact(self, revision: int, timeout: float) -> None:
        self.request("kv/compaction", {"revision": str(revision)}, timeout)

    def watch(self, key: Key, prefix: bool, start: int | None, previous: bool) -> EtcdWatch:
        question = key_question(*covered(key, prefix=prefix))
        skips_locks = prefix and spares_locks(encoded(key))
        return EtcdWatch(self, question, start, previous=previous, skips_locks=skips_locks)

    def _history_start(self, question: Mapping[str, object]) -> int:
        watch = EtcdWatch(self, {"key": question.get("key", "AA==")}, 1)
        try:
            watch.next(self.timeout)
        except CompactedError as error:  # only a watch's error names the oldest revision
            return error.revision
        finally:
            watch.close()
        return 0


def transaction_question(
    compares: Sequence[Compare], success: Sequence[PlainStep], failure: Sequence[PlainStep]
) -> Json:
    """Return the request for a transaction."""
    return {
        "compare": [_condition(*condition(*compare), is_prefix=compare[3]) for compare in compares],
        "success": [_step(*step) for step in success],
        "failure": [_step(*step) for step in failure],
    }


def transaction_reply(response: Json) -> TransactionReply:
    """Convert the response to a transaction."""
    results = [_result(answer) for answer in response.get("responses", [])]
    return response.get("succeeded", False), results, int(response["header"]["revision"])


def _deleted_range(step: Json) -> Range | None:
    """Return the range that a step deletes, if it must spare locks there."""
    request = step.get("request_delete_range", {})
    if "range_end" not in request or not spares_locks(low := b64decode(request["key"])):
        return None
    return low, None if (high := b64decode(request["range_end"])) == b"\0" else high


def _cut(
    leased: Mapping[Range, Mapping[bytes, Entry]], revision: int
) -> tuple[dict[Range | None, list[Json]], list[Json]]:
    """Return the deletions between the known locks of each range, and the conditions that no other lock is there."""
    cuts: dict[Range | None, list[Json]] = {}
    guards = []
    for keys, entries in leased.items():
        parts = [*gaps(keys, filter(is_lock_key, entries.values()))]
        if len(parts) > STEPS_MAX:
            raise TooLargeError(_TOO_MANY)
        cuts[keys] = [{"request_delete_range": key_question(*part)} for part in parts]
        for part in parts:
            has_leases = any(entry.lease and is_within(key, *part) for key, entry in entries.items())
            guards.append(no_new_keys(part, revision) if has_leases else no_leases(part))
    return cuts, guards


def _joined(answers: list[Json]) -> Json:
    """Return the answer to a step, given the answers to the deletions into which it was cut, or its own."""
    if len(answers) == 1:
        return answers[0]
    count = sum(int(answer["response_delete_range"].get("deleted", 0)) for answer in answers)
    return {"response_delete_range": {"deleted": count}}


def _result(answer: Json) -> list[RawEntry] | int | None:
    if "response_range" in answer:
        return [decode_entry(entry) for entry in answer["response_range"].get("kvs", [])]
    if "response_delete_range" in answer:
        return int(answer["response_delete_range"].get("deleted", 0))
    return None


def _condition(
    what: str, comparison: str, key: bytes, expected: bytes | int, *, is_prefix: bool
) -> dict[str, str]:
    return {
        **_key_or_prefix(key, is_prefix=is_prefix),
        "result": _COMPARISONS[comparison],
        "target": _TARGETS[what],
        what: text_of(expected) if isinstance(expected, bytes) else str(expected),
    }


def _step(kind: str, key: Key, more: Value | bool) -> dict[str, dict[str, str]]:
    name = encoded(key)
    if kind == "put":
        return {"request_put": {"key": text_of(name), "value": text_of(value_bytes(more))}}
    question = _key_or_prefix(name, is_prefix=bool(more))
    return {"request_delete_range" if kind == "delete" else "request_range": question}


def _key_or_prefix(key: bytes, *, is_prefix: bool) -> dict[str, str]:
    return key_question(*key_range(key, None, prefix=True)) if is_prefix else {"key": text_of(key)}
