//! Names the caller of each request to the store, checks the requests that the store does not see, and reports what the
//! roles deny.

use std::collections::VecDeque;

use super::Driver;
use crate::base::time::Instant;
use crate::cluster::node::clock;
use crate::cluster::node::inbox::RequestSource;
use crate::cluster::node::log::LogLevel;
use crate::cluster::raft::RaftSettings;
use crate::cluster::replica::asks::{MemberAnswer, MemberRequest, MemberResult, ReplicaError};
use crate::cluster::replica::{HEADER_BYTES, ReplicaRequest};
use crate::cluster::store::{CALLERS_FROM, Caller, Right, StoreAnswer};

/// Requests that wait until the member knows whether commands name their caller, each with its deadline.
#[derive(Default)]
pub(super) struct HeldRequests {
    pub(super) requests: VecDeque<(RequestSource, Instant, MemberRequest)>,
    bytes: usize,
    /// No deadline is earlier.
    pub(super) until: Option<Instant>,
}

const HELD_BYTES_MAX: usize = 64 << 20;
/// The greatest number of bytes of a key that an error shows.
const SHOWN_MAX: usize = 200;

impl Driver {
    pub(super) fn caller_of<'a>(&'a self, asker: &'a RequestSource) -> &'a Caller {
        match asker {
            RequestSource::Client(connection, _) | RequestSource::Watcher(connection, ..) => {
                &connection.caller
            }
            RequestSource::Local(_) | RequestSource::Nobody => &self.work.own_caller,
        }
    }

    /// Returns the error for a request that the roles deny, among those that the store does not see.
    pub(super) fn deny(&self, asker: &RequestSource, ask: &MemberRequest) -> Option<ReplicaError> {
        // Roles do not limit a caller who authenticates as members do: it could append anything as a member.
        let caller = Some(self.caller_of(asker)).filter(|caller| !caller.is_trusted)?;
        let (right, is_allowed) = match *ask {
            MemberRequest::Lease { lease, .. }
            | MemberRequest::Hold { lease, .. }
            | MemberRequest::Detached { lease, .. } => {
                (Right::Lease, self.with_machine(|machine| machine.state().may_use_lease(caller, lease)))
            }
            MemberRequest::Change(_) | MemberRequest::Transfer(_) => {
                (Right::Administer, self.may_administer(caller))
            }
            _ => return None,
        };
        (!is_allowed).then(|| self.denial(caller, right, b""))
    }

    pub(super) fn may_administer(&self, caller: &Caller) -> bool {
        self.with_machine(|machine| machine.state().may_administer(caller))
    }

    /// Turns the answer by which the store denies a request into an error.
    #[inline]
    pub(super) fn report_denial(&self, asker: &RequestSource, reply: MemberResult) -> MemberResult {
        if let Ok(MemberAnswer::Result { result, .. } | MemberAnswer::Queried(result)) = &reply
            && let Some((right, key)) = StoreAnswer::denial(result)
        {
            return Err(self.denial(self.caller_of(asker), right, &key));
        }
        reply
    }

    fn denial(&self, caller: &Caller, right: Right, key: &[u8]) -> ReplicaError {
        let key = String::from_utf8_lossy(&key[..key.len().min(SHOWN_MAX)]);
        let word = right.word();
        let grant = format!("an administrator can allow it with `coterie roles grant NAME --{word}");
        let what = match right {
            Right::Lease => "use a lease that another user has created".to_owned(),
            Right::Administer => format!("administer the cluster: {grant}`"),
            _ if key.is_empty() && right == Right::Lock => format!("lock anything: {grant} PREFIX`"),
            _ if key.is_empty() => format!("{word} all keys: {grant} PREFIX`"),
            _ => format!("{word} {key:?}: {grant} PREFIX`"),
        };
        let text = format!("{} may not {what}", caller.described());
        self.network.log.once(LogLevel::Warning, format!("refused a request, because {text}"));
        ReplicaError::Unauthorized(text)
    }

    /// Puts the header that names the caller before a command or a query.
    #[inline]
    pub(super) fn sign(
        &self,
        asker: &RequestSource,
        request: &mut ReplicaRequest,
    ) -> Result<(), ReplicaError> {
        let caller = self.caller_of(asker);
        match request {
            // Only members write the header. With one of its own, a client could claim any name.
            ReplicaRequest::Command { command, .. } if Caller::is_in(command) => {
                return Err(ReplicaError::Malformed);
            }
            ReplicaRequest::Command { command, session, .. } => {
                // The replica's own limit has room for the header, which must not count for the client.
                let bytes = command.len() + if session.is_some() { HEADER_BYTES } else { 2 };
                let limit = RaftSettings::ENTRY_BYTES_MAX;
                if bytes > limit {
                    return Err(ReplicaError::TooLarge { bytes: bytes as u64, limit: limit as u64 });
                }
                // Under earlier semantics, some member may not understand the header.
                if self.work.semantics >= CALLERS_FROM {
                    *command = caller.sign(command, clock::since_1970().as_millis() as u64);
                }
            }
            // A query is not written to the log, so only the limits of the roles need its caller, and no
            // time.
            ReplicaRequest::Query { query, .. } if !caller.is_trusted => *query = caller.sign(query, 0),
            _ => {}
        }
        Ok(())
    }

    /// Returns whether a request must wait. A member that has not applied its log yet does not know the semantics, and
    /// in a new cluster they are about to change. The command would lose its caller, and with that its rights.
    #[inline]
    pub(super) fn must_hold(&self, ask: &MemberRequest) -> bool {
        let is_ordered = matches!(
            ask,
            MemberRequest::Command { .. } | MemberRequest::CloseSession(_) | MemberRequest::Change(_)
        );
        // A request also waits behind those that are held already, so that none passes an earlier one.
        is_ordered && (!self.work.held.requests.is_empty() || !self.knows_semantics())
    }

    fn knows_semantics(&self) -> bool {
        if self.work.semantics >= CALLERS_FROM || self.config.format_version < CALLERS_FROM {
            return true;
        }
        // An applied entry of the present term means that all entries of earlier terms are applied. The
        // semantics then stay as they are for as long as some member speaks an earlier version.
        let term = self.with_machine(|machine| machine.applied().term);
        let is_current = term > 0 && term == self.replica().raft().term();
        is_current && self.network.version_of_all(self.work.membership.each()) < CALLERS_FROM
    }

    pub(super) fn hold(&mut self, asker: RequestSource, deadline: Instant, ask: MemberRequest) {
        let held = &mut self.work.held;
        if held.bytes > HELD_BYTES_MAX {
            return self.reply(asker, Err(ReplicaError::Overloaded { limit: "pending_bytes_max".into() }));
        }
        // Each request counts a little, so that the number of requests without a command is bounded, too.
        held.bytes += 64 + if let MemberRequest::Command { command, .. } = &ask { command.len() } else { 0 };
        held.until = Some(held.until.map_or(deadline, |until| until.min(deadline)));
        held.requests.push_back((asker, deadline, ask));
    }

    /// Goes on with the requests that were held, or ends those whose time is over. Returns whether there is anything to do.
    pub(super) fn release_held(&mut self, now: Instant) -> bool {
        let Some(until) = self.work.held.until else { return false };
        let is_known = self.knows_semantics();
        if !is_known && now < until {
            return false;
        }
        for (asker, deadline, ask) in std::mem::take(&mut self.work.held).requests {
            if is_known {
                self.take_ask(now, asker, deadline.since(now), ask);
            } else if deadline <= now {
                self.reply(asker, Err(ReplicaError::TimedOut));
            } else {
                self.hold(asker, deadline, ask);
            }
        }
        true
    }
}
