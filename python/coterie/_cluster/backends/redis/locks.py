"""Locks and elections in Redis: a key for each lock that is held, and one counter for all tokens.

The key has a time to live, which the holder's process renews. Its value contains the id of the acquisition,
the token, and the value that a leader publishes. The scripts are idempotent: if an answer was lost, the
repeated request finds the client's own key.
"""

from __future__ import annotations

import secrets
import threading
from typing import Any

from coterie._base.system.clocks import now
from coterie._cluster.backends.claims import Claim, Claims
from coterie._cluster.backends.core import next_wait
from coterie._cluster.backends.redis.keys import ELECTION, FREED, LOCK, RedisKeys
from coterie._cluster.backends.redis.server import BLOCK_MAX
from coterie._cluster.backends.renewals import RenewedHold
from coterie._cluster.backends.server import PAUSE
from coterie._cluster.client.keys import encoded
from coterie._cluster.client.values import Key, RawEntry

# Returns the token as a string, or else the milliseconds that the current holder has left as an integer.
# A token is at least the server's time in microseconds, so tokens grow even if the counter is lost or set back. Lua's
# numbers are exact up to 2^53, which that time reaches in the year 2255.
_ACQUIRE = """
local held = redis.call('GET', KEYS[1])
if held and string.sub(held, 1, #ARGV[1]) ~= ARGV[1] then
    return redis.call('PTTL', KEYS[1])
end
local token = held and string.match(held, '^%S+ (%d+)')
if not token then
    local time = redis.pcall('TIME')
    if time.err then
        -- This user may not run `TIME`. The id of a stream's entry has the time, too: take the end of its millisecond.
        time = {0, string.match(redis.call('XADD', 'coterie:clock', '*', '', ''), '^%d+') * 1000 + 1000}
        redis.call('DEL', 'coterie:clock')
    end
    token = string.format('%.0f', math.max((redis.call('GET', KEYS[2]) or 0) + 1, time[1] * 1000000 + time[2]))
    redis.call('SET', KEYS[2], token)
end
redis.call('SET', KEYS[1], ARGV[1] .. ' ' .. token .. ' ' .. ARGV[3], 'PX', ARGV[2])
return token
"""

_RENEW = """
local held = redis.call('GET', KEYS[1])
if not held or string.sub(held, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
return redis.call('PEXPIRE', KEYS[1], ARGV[2])
"""

# Waiting clients block on a list. One pushed item wakes only one client, and the others keep waiting.
# An item that is still in the list will wake the next client, so no second item is pushed.
_RELEASE = """
local held = redis.call('GET', KEYS[1])
if not held or string.sub(held, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[1])
if redis.call('PEXPIRE', KEYS[2], 1000) == 0 then
    redis.call('RPUSH', KEYS[2], '')
    redis.call('PEXPIRE', KEYS[2], 1000)
end
return 1
"""

_TOKENS = b"coterie:tokens"


class _RedisHold(RenewedHold):
    """One acquisition of a lock, held as long as its key is renewed."""

    core: RedisCore

    def __init__(self, core: RedisCore, key: bytes, owner: str, token: int, ttl: float, asked: float) -> None:
        super().__init__(core, key, token, ttl, asked)
        self._owner = owner

    def renew(self, timeout: float) -> None:
        asked, held = self.core.timed(_RENEW, timeout, [self.key], self._owner, _milliseconds(self.ttl))
        self.renewed(asked, held=bool(held))

    def free(self, timeout: float) -> bool:
        return self.core.free(self.key, self._owner, timeout)


class _RedisClaim(Claim):
    """A claim to a lock. All its requests use the same owner id, so a retry recognizes its own key."""

    def __init__(self, core: RedisCore, key: bytes, value: bytes, ttl: float) -> None:
        self._core = core
        self._key = key
        self._value = value
        self._ttl = ttl
        self._owner = secrets.token_hex(16)
        # Seconds until the current holder's key expires, and whether an unanswered request may have acquired the lock.
        self._left = 0.0
        self._is_unsure = False

    def attempt(self, timeout: float) -> RenewedHold | None:
        arguments = self._owner, _milliseconds(self._ttl), self._value
        # The flag stays set if the request raises. `withdraw` then frees the lock, in case it was acquired.
        self._is_unsure = True
        asked, reply = self._core.timed(_ACQUIRE, timeout, [self._key, _TOKENS], *arguments)
        self._is_unsure = False
        if isinstance(reply, int):
            self._left = reply / 1000
            return None
        hold = _RedisHold(self._core, self._key, self._owner, int(reply), self._ttl, asked)
        self._core.renewals.add(hold)
        return hold

    def wait(self, until: float, stop: threading.Event | None) -> None:
        # Wake up periodically, because a release wakes only one client, which may die before acquiring the
        # lock. Wait at least 0.01 seconds, because `BLPOP` treats 0 as no timeout.
        seconds = max(0.01, min(next_wait(until, stop), self._left + PAUSE, BLOCK_MAX))
        self._core.wait_for(seconds, "BLPOP", FREED + self._key, seconds)

    def withdraw(self, timeout: float) -> None:
        if self._is_unsure:
            self._core.free(self._key, self._owner, timeout)


class RedisCore(RedisKeys, Claims):
    """The core of a client for Redis."""

    def _claim(self, name: bytes, value: bytes, ttl: float, *, elects: bool) -> Claim:
        return _RedisClaim(self, (ELECTION if elects else LOCK) + name, value, ttl)

    def timed(self, script: str, timeout: float, keys: list[bytes], *arguments: object) -> tuple[float, Any]:
        """Run a script. Return when the successful attempt began, which is when a TTL starts, and the result."""
        return self.ask(lambda limit: (now(), self.run(script, limit, keys, arguments)), timeout)

    def free(self, key: bytes, owner: str, timeout: float) -> bool:
        """Delete the key of a lock if `owner` holds it, and return whether it did."""
        return bool(self.ask(lambda limit: self.run(_RELEASE, limit, [key, FREED + key], [owner]), timeout))

    def holder(self, name: Key, timeout: float) -> RawEntry | None:
        return self.entry(ELECTION + encoded(name), None, timeout)


def _milliseconds(ttl: float) -> int:
    # Redis refuses a time to live of 0.
    return max(1, round(ttl * 1000))
