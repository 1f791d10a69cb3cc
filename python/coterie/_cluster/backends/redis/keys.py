"""Keys, transactions and watches in Redis. Lua scripts maintain revisions like those of Coterie's store.

A hash stores the keys and values, a sorted set the order of the keys, a counter the revision, and a stream
the changes of the latest revisions. Each change has an id in the stream. If an answer was lost and the change
is sent again, the script finds the id and does not repeat the change.
"""

from __future__ import annotations

import contextlib
import functools
import secrets
from collections.abc import Sequence
from math import inf
from typing import Any

from coterie._base.system.clocks import now
from coterie._cluster.backends.core import key_range, value_bytes
from coterie._cluster.backends.records import RecordKeys, Revision, check_steps, condition, decode_record
from coterie._cluster.backends.redis.server import BLOCK_MAX, RedisServer
from coterie._cluster.backends.server import LARGE, NoAnswer
from coterie._cluster.client.cores import Compare, PlainStep, RangeReply, TransactionReply
from coterie._cluster.client.keys import encoded, without_recipes
from coterie._cluster.client.values import Key, RawEntry
from coterie.exceptions import QuotaError, RequestError, UnknownOutcomeError

#: The number of past revisions that a watch can still read, and the maximum size of their changes in bytes.
HISTORY = 10_000
HISTORY_BYTES = 100_000_000
# The largest share of a server's `maxmemory` that the history takes.
_HISTORY_SHARE = 0.1
# The limits on what one script deletes: the number of keys, and the total size of their values in bytes.
_DELETIONS = 1_000
_DELETED_BYTES = 1_000_000
_NAMES = b"coterie:names"
_RECORDS = b"coterie:keys"
_REVISION = b"coterie:revision"
_CHANGES = b"coterie:changes"
_WRITTEN = b"coterie:written"
#: The key prefixes for locks, for elections, and for the lists that waiting clients block on.
LOCK = b"coterie:lock:"
ELECTION = b"coterie:election:"
FREED = b"coterie:freed:"

_KEYS = [_NAMES, _RECORDS, _REVISION, _CHANGES, _WRITTEN]
# Lua code that names these keys. A script that only reads cannot take them from `KEYS`: see `RedisServer.read`.
_LOCALS = "local names, records, counter, changes, written = " + ", ".join(
    repr(key.decode()) for key in _KEYS
)
# `read` presents a lock's key as an ordinary record, so that transactions can require that the lock is held.
_READ = """
local function is_lock(key)
    return string.sub(key, 1, 13) == 'coterie:lock:' or string.sub(key, 1, 17) == 'coterie:election:'
end
local function read(records, key)
    if not is_lock(key) then return redis.call('HGET', records, key) end
    local held = redis.call('GET', key)
    if not held then return false end
    local _, stop, token = string.find(held, '^%S+ (%d+) ')
    return token .. ' ' .. token .. ' 1 ' .. string.sub(held, stop + 1)
end
"""

_ENTRY = _LOCALS + _READ + "return read(records, ARGV[1])"

# A record has the format "created modified version value". The script's `order` function compares bytes,
# because Lua's own string comparison depends on the server's locale.
_TRANSACTION = (
    _LOCALS
    + _READ
    + """
local at = 0
local function argument() at = at + 1; return ARGV[at] end
local function digits(number) return string.format('%.0f', number) end

local id, seen, history_size = argument(), argument(), tonumber(argument())
if seen == '' then
    -- The first copy may arrive after a repeated one, from a connection that the client has given up.
    if redis.call('EXISTS', 'coterie:repeated:' .. id) == 1 then return redis.error_reply('LATE') end
else
    -- Start with a deletion. A full server refuses a script whose first write is `SET`, even one that deletes keys.
    ONLY_PRIMARY
    redis.call('SET', 'coterie:repeated:' .. id, '', 'PX', 600000)
    -- If the server has lost data, the first copy may have an older revision than the client has seen.
    if tonumber(seen) > tonumber(redis.call('GET', counter) or '1') then seen = 1 end
    local oldest = redis.call('XRANGE', changes, '-', '+', 'COUNT', 1)[1]
    for _, change in ipairs(redis.call('XRANGE', changes, digits(seen + 1), '+')) do
        if change[2][2] == id then return cmsgpack.unpack(change[2][4]) end
    end
    local forgotten = oldest and tonumber(string.match(oldest[1], '^%d+')) or 2
    if forgotten > math.max(2, seen + 1) then return redis.error_reply('FORGOTTEN') end
end

local function parts(record)
    if not record then return 0, 0, 0 end
    local _, stop, created, modified, version = string.find(record, '^(%d+) (%d+) (%d+) ')
    return tonumber(created), tonumber(modified), tonumber(version), string.sub(record, stop + 1)
end

local function order(one, other)
    for place = 1, math.min(#one, #other) do
        local difference = string.byte(one, place) - string.byte(other, place)
        if difference ~= 0 then return difference end
    end
    return #one - #other
end

local function holds(what, comparison, key, expected)
    local created, modified, version, value = parts(read(records, key))
    local difference
    if what == 'value' then
        if not value then return false end
        difference = comparison == '==' and (value == expected and 0 or 1) or order(value, expected)
    elseif what == 'version' then difference = version - expected
    elseif what == 'create_revision' then difference = created - expected
    else difference = modified - expected end
    if comparison == '==' then return difference == 0 end
    if comparison == '!=' then return difference ~= 0 end
    if comparison == '>' then return difference > 0 end
    return difference < 0
end

local succeeded = true
for _ = 1, tonumber(argument()) do
    local what, comparison, key, expected = argument(), argument(), argument(), argument()
    succeeded = holds(what, comparison, key, expected) and succeeded
end

local revision = tonumber(redis.call('GET', counter) or '1')
local events, results = {}, {}

local function free(key)
    if redis.call('DEL', key) == 0 then return 0 end
    local freed = 'coterie:freed:' .. key
    if redis.call('EXISTS', freed) == 0 then redis.call('RPUSH', freed, '') end
    redis.call('PEXPIRE', freed, 1000)
    return 1
end

local function change(key, after)
    if is_lock(key) then return free(key) end
    local before = redis.call('HGET', records, key)
    if after then
        local created, _, version = parts(before)
        if not before then created = revision + 1 end
        after = digits(created) .. ' ' .. digits(revision + 1) .. ' ' .. digits(version + 1) .. ' ' .. after
        redis.call('HSET', records, key, after)
        if not before then redis.call('ZADD', names, 0, key) end
    elseif before then
        redis.call('HDEL', records, key)
        redis.call('ZREM', names, key)
    else
        return 0
    end
    after, before = after or '', before or ''
    events[#events + 1] = struct.pack('>I4I4I4', #key, #after, #before) .. key .. after .. before
    return 1
end

for branch = 1, 2 do
    for _ = 1, tonumber(argument()) do
        local kind, key, more = argument(), argument(), argument()
        if succeeded == (branch == 1) then
            local result = 0
            if kind == 'put' then change(key, more)
            elseif kind == 'delete' then result = change(key)
            elseif kind == 'get' then result = {key, read(records, key)}
            elseif kind == 'delete all' then
                for _, name in ipairs(redis.call('ZRANGEBYLEX', names, key, more)) do
                    result = result + change(name)
                end
            else
                -- Delete some, and return a negative number if there may be more.
                local size = 0
                for _, name in ipairs(redis.call('ZRANGEBYLEX', names, key, more, 'LIMIT', 0, DELETIONS)) do
                    size = size + #name + redis.call('HSTRLEN', records, name)
                    result = result + change(name)
                    if size > DELETED_BYTES then break end
                end
                if result == DELETIONS or size > DELETED_BYTES then result = -result end
            end
            results[#results + 1] = result
        end
    end
end

local answer = {succeeded and 1 or 0, results, revision}
if #events > 0 then
    revision = revision + 1
    answer[3] = revision
    redis.call('SET', counter, digits(revision))
    local packed, all = cmsgpack.pack(answer), table.concat(events)
    -- Each entry stores the running total of bytes written. The history's size is the newest total minus the oldest.
    local total = redis.call('INCRBY', written, #packed + #all)
    redis.call('XADD', changes, 'MAXLEN', '~', HISTORY, digits(revision) .. '-0',
        'id', id, 'answer', packed, 'events', all, 'total', digits(total))
    local length = redis.call('XLEN', changes)
    while length > 1 do
        local oldest = redis.call('XRANGE', changes, '-', '+', 'COUNT', 1)[1][2]
        if total - tonumber(oldest[8] or total) <= history_size then break end
        length = length - 1
        redis.call('XTRIM', changes, 'MAXLEN', length)
    end
else
    ONLY_PRIMARY
end
return answer
"""
)
for _name, _value in {
    "HISTORY": HISTORY,
    "DELETIONS": _DELETIONS,
    "DELETED_BYTES": _DELETED_BYTES,
}.items():
    _TRANSACTION = _TRANSACTION.replace(_name, str(_value))
# A transaction that turns out to change nothing must also fail on a replica, where its conditions see stale values.
# This deletion does nothing on a primary, because the key never exists.
_COMMIT = _TRANSACTION.replace("ONLY_PRIMARY", "redis.call('DEL', 'coterie:none')")
_READ_ONLY_TRANSACTION = _TRANSACTION.replace("ONLY_PRIMARY", "")

# Drops the older half of the history, and returns 0 if there is nothing to gain. The latest revision always stays,
# because watches and repeated changes tell from it what they have missed. If it is large, an empty one replaces it.
_SHRINK = (
    _LOCALS
    + """
local length = redis.call('XLEN', changes)
if length > 1 then return redis.call('XTRIM', changes, 'MAXLEN', math.floor(length / 2)) end
local latest = redis.call('XRANGE', changes, '-', '+')[1]
if not latest or #latest[2][4] + #latest[2][6] < 10000 then return 0 end
-- Delete first, because a full server refuses a script whose first write needs memory.
redis.call('XTRIM', changes, 'MAXLEN', 0)
local revision = string.format('%.0f-0', redis.call('INCR', counter))
redis.call('XADD', changes, revision, 'id', '', 'answer', '', 'events', '', 'total', redis.call('GET', written))
return 1
"""
)

_CHANGE_ID = (
    _LOCALS
    + """
local change = redis.call('XRANGE', changes, ARGV[1], ARGV[1])[1]
return change and change[2][2] or false
"""
)

_RANGE = (
    _LOCALS
    + """
local low, high, limit, descending, what = unpack(ARGV)
local count = redis.call('ZLEXCOUNT', names, low, high)
if ARGV[6] then count = count + redis.call('ZLEXCOUNT', names, ARGV[6], ARGV[7]) end
local found = {}
if what ~= 'count' then
    local chosen
    if descending == '1' then chosen = redis.call('ZREVRANGEBYLEX', names, high, low, 'LIMIT', 0, limit)
    else chosen = redis.call('ZRANGEBYLEX', names, low, high, 'LIMIT', 0, limit) end
    for first = 1, #chosen, 1000 do
        local last = math.min(first + 999, #chosen)
        for at, record in ipairs(redis.call('HMGET', records, unpack(chosen, first, last))) do
            found[#found + 1] = chosen[first + at - 1]
            found[#found + 1] = what == 'keys' and string.match(record, '^%d+ %d+ %d+ ') or record
        end
    end
end
return {found, count, tonumber(redis.call('GET', counter) or '1')}
"""
)


class RedisKeys(RedisServer, RecordKeys):
    """The key-value store on a Redis server."""

    # The limits are needed because a running script blocks all other clients of the server.
    puts_at_once = 1_000
    bytes_at_once = 1_000_000
    # The revision in the last answer. It goes back if the server loses data.
    _revision = 1

    def run(self, script: str, limit: float, keys: Sequence[bytes], arguments: Sequence[object]) -> Any:
        """Run a script that may change `keys`. If the server is full, the history makes room."""
        while True:
            try:
                return self._evaluate(script, limit, (len(keys), *keys, *arguments), reads=False)
            except QuotaError:
                # Redis refuses only a script's first write, so nothing has changed.
                if not self._evaluate(_SHRINK, limit, (len(_KEYS), *_KEYS), reads=False):
                    raise

    def entry(self, key: Key, revision: int | None, timeout: float) -> RawEntry | None:
        self._refuse_history(revision)
        name = encoded(key)
        record = self.ask(lambda limit: self.read(_ENTRY, limit, [name]), timeout)
        return None if record is None else decode_record(name, record)

    def range(self, *question: Any) -> RangeReply:
        start, end, prefix, limit, descending, keys_only, count_only, revision, timeout = question
        self._refuse_history(revision)
        what = "count" if count_only else "keys" if keys_only else "all"
        keys = key_range(start, end, prefix=prefix)
        first, *others = without_recipes(*keys) if count_only else [keys]
        arguments = [
            *_bounds(*first),
            limit or -1,
            int(descending),
            what,
            *(_bounds(*others[0]) if others else ()),
        ]
        listed, count, present = self.ask(lambda limit: self.read(_RANGE, limit, arguments), timeout)
        self._revision = present
        entries = [decode_record(*pair) for pair in zip(listed[::2], listed[1::2], strict=True)]
        return entries, bool(limit) and count > limit, count, present

    def _commit(
        self,
        compares: Sequence[Compare],
        success: Sequence[PlainStep],
        failure: Sequence[PlainStep],
        timeout: float,
    ) -> TransactionReply:
        conditions = [condition(*compare) for compare in compares]
        arguments: list[object] = [len(conditions), *(part for each in conditions for part in each)]
        for steps in (success, failure):
            arguments += [len(steps), *_steps(steps)]
        if all(kind == "get" for kind, _, _ in (*success, *failure)):
            arguments = [b"", b"", 0, *arguments]  # a read needs no id, because it may be repeated
            reply = self.ask(lambda limit: self.read(_READ_ONLY_TRANSACTION, limit, arguments), timeout)
        else:
            reply = self._commit_once(arguments, timeout)
        succeeded, results, revision = reply
        self._revision = revision
        decoded: list[Any] = []
        for (kind, _, _), result in zip(success if succeeded else failure, results, strict=True):
            if kind == "get":
                decoded.append([decode_record(*result)] if len(result) > 1 and result[1] is not None else [])
            else:
                decoded.append(None if kind == "put" else result)
        return bool(succeeded), decoded, revision

    def _commit_once(self, arguments: Sequence[object], timeout: float) -> Any:
        """Run a transaction exactly once, even if it must be sent several times. Return the script's reply."""
        # If the response is lost, the retried script looks for this id among the changes since revision `seen`.
        id = secrets.token_bytes(12)
        seen = self._revision

        # Searching the history is slow, so `since` is passed only on a retry.
        def send(limit: float, since: int | bytes = b"") -> Any:
            room = _history_size(self.memory_limit)
            return self.run(_COMMIT, limit, _KEYS, [id, since, room, *arguments])

        until = now() + timeout
        size = sum(len(part) for part in arguments if isinstance(part, bytes))
        try:
            # A large request gets only one attempt, so send a PING first to detect and replace a dead connection.
            # A client's first request also needs the server's memory limit, which it learns when it connects.
            if size > LARGE or self.memory_limit is None:
                self.ask(lambda limit: self._execute(limit, "PING"), timeout)
            return self.ask(
                send, until - now(), changes=True, size=size, resend=lambda limit: send(limit, seen)
            )
        except RequestError as error:
            if "FORGOTTEN" in str(error):
                raise UnknownOutcomeError(
                    f"an answer of {self._shown} was lost, and its history no longer shows whether the change was made"
                ) from None
            raise

    def delete(self, key: Key, prefix: bool, timeout: float) -> int:
        """Delete a key, or all keys with a prefix, and return the count. Many keys take several script runs."""
        if not prefix:
            return super().delete(key, prefix, timeout)
        # The script returns a negative count while more keys may be left.
        total = 0
        count = -1
        while count < 0:
            count = self._commit([], [("delete some", key, True)], [], timeout)[1][0]
            total += abs(count)
        return total

    def is_lock(self, key: bytes) -> bool:
        return key.startswith((LOCK, ELECTION))

    def change_id(self, revision: int, timeout: float) -> bytes | None:
        id: bytes | None = self.ask(lambda limit: self.read(_CHANGE_ID, limit, [revision]), timeout)
        return id

    def changes_after(self, revision: int, seconds: float) -> list[Revision]:
        block = min(seconds, BLOCK_MAX)
        # For `BLOCK`, 0 means no limit.
        question = ("XREAD", "COUNT", 100, "BLOCK", max(1, round(1000 * block)), "STREAMS", _CHANGES)
        answer = self.wait_for(block, *question, f"{revision}-0", reads=True)
        if not answer:
            # Check for data loss. A server that has lost data goes back to a lower revision, so the watch
            # would silently miss the server's next changes.
            with contextlib.suppress(NoAnswer):
                present = self._execute(self.timeout, "GET", _REVISION, reads=True)
                self.check_age(int(present or 1), revision)
            return []
        # The answer is a mapping with protocol RESP3, and a list of pairs with RESP2.
        [changes] = answer.values() if isinstance(answer, dict) else [part for _, part in answer]
        # `fields` alternates names and values, so index 1 has the value of "id", and index 5 that of "events".
        return [Revision(int(id.partition(b"-")[0]), fields[1], fields[5]) for id, fields in changes]


@functools.lru_cache
def _history_size(memory_limit: int | None) -> bytes:
    """Return the maximum size of the history on a server, as an argument of the script."""
    return b"%d" % min(HISTORY_BYTES, (memory_limit or inf) * _HISTORY_SHARE)


def _bounds(low: bytes, high: bytes | None) -> tuple[bytes, bytes]:
    """Return the bounds of a range in the syntax of Redis."""
    return b"[" + low, b"+" if high is None else b"(" + high


def _steps(steps: Sequence[PlainStep]) -> list[object]:
    """Return the steps of a branch as arguments of the script."""
    check_steps(steps)
    arguments: list[object] = []
    for kind, key, more in steps:
        if kind == "put":
            # Reject lock and election keys, because the script would treat a put on them as a deletion.
            if encoded(key).startswith((LOCK, ELECTION)):
                raise RequestError(f"{key!r} is the key of a lock or an election, and cannot be set")
            arguments += [kind, encoded(key), value_bytes(more)]
        elif kind != "get" and more:
            bounds = _bounds(*key_range(key, None, prefix=True))
            arguments += ["delete all" if kind == "delete" else kind, *bounds]
        else:
            arguments += [kind, encoded(key), b""]
    return arguments
