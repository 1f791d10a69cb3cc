"""What each error status of etcd says about a request: whether it had an effect, and whether to send it again.

The texts are those of etcd's ``api/v3rpc/rpctypes/error.go``. An internal error that has no entry there, such as one of
the Raft library, arrives with its own text and the code ``UNKNOWN``. The text decides, because one code covers both
outcomes, and because the codes of some errors differ between releases.
"""

from __future__ import annotations

from collections.abc import Callable

from coterie._cluster.backends.keys import TooLargeError
from coterie._cluster.backends.server import NoAnswer, Overloaded
from coterie.exceptions import AuthError, CoterieError, QuotaError, RequestError


class OldLoginError(CoterieError):
    """A login is no longer valid. The request had no effect."""


class LeaseNotFoundError(RequestError):
    """The lease of a request has ended; nothing changed."""


class LeaseExistsError(RequestError):
    """The id of a new lease is in use; nothing changed."""


class LeaderChanging(NoAnswer):
    """The request had no effect, and should go to the same member again.

    A leader refuses proposals while it hands over. A follower would forward them to it and never learn of the refusal.
    """

    def __init__(self, why: str) -> None:
        super().__init__(why, sent=False)


def _try_elsewhere(message: str) -> NoAnswer:
    return NoAnswer(message, sent=False)


def _outcome_unknown(message: str) -> NoAnswer:
    return NoAnswer(message, sent=True)


# For each outcome, parts of the texts that mean it, and the gRPC codes that mean it if no text matches.
_OUTCOMES: dict[Callable[[str], Exception], tuple[str | int, ...]] = {
    # Not applied: these arise before a request is proposed, or only in reads. The request is sent again.
    LeaderChanging: ("raft proposal dropped", "leader changed"),
    _try_elsewhere: (
        "no leader",
        "not leader",
        "not a primary lessor",
        "not capable",
        "not supported for learner",
        "unhealthy cluster",
        "waiting for the applied index took too long",
        "there is no address available",
        "there is no connection available",
    ),
    Overloaded: ("too many requests", 8),  # RESOURCE_EXHAUSTED
    OldLoginError: ("invalid auth token", "revision of auth store is old", "revision in header is old"),
    # Refused: the same request would fail again.
    AuthError: (
        "authentication failed",
        "permission denied",
        "user name is empty",
        7,  # PERMISSION_DENIED
        16,  # UNAUTHENTICATED
    ),
    # The write that exceeds the quota can be applied and still get this status.
    QuotaError: ("database space exceeded",),
    TooLargeError: ("request is too large", "larger than max", "too many operations"),
    LeaseNotFoundError: ("lease not found",),
    LeaseExistsError: ("lease already exists",),
    RequestError: (
        "corrupt cluster",
        0,  # no code: the member has canceled a watch
        3,  # INVALID_ARGUMENT, such as an empty or a duplicate key
        5,  # NOT_FOUND
        6,  # ALREADY_EXISTS
        9,  # FAILED_PRECONDITION: the errors of managing members, users, roles and downgrades
        11,  # OUT_OF_RANGE: a future revision, or too long a lease
        12,  # UNIMPLEMENTED
    ),
    # Possibly applied, so a write is never sent again. This is also the meaning of any status that is not listed.
    _outcome_unknown: (
        1,  # CANCELLED: the member shuts down
        2,  # UNKNOWN, such as "raft: stopped" and "context deadline exceeded"
        4,  # DEADLINE_EXCEEDED
        14,  # UNAVAILABLE: "server stopped", and the other kinds of "request timed out"
    ),
}
_MEANINGS = {sign: outcome for outcome, signs in _OUTCOMES.items() for sign in signs}


def exception_for(code: int, message: str) -> Exception:
    """Return the exception for a status of etcd. It is a `NoAnswer` if another attempt could succeed."""
    text = next((sign for sign in _MEANINGS if isinstance(sign, str) and sign in message), None)
    return _MEANINGS.get(text or code, _outcome_unknown)(message)
