//! Adds the caller's identity to each request for the store. Also authorizes the requests that bypass the
//! store, and reports denied requests.

use std::collections::VecDeque;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Encode, PROTOCOL_MIN};
use coterie_core::raft::RaftSettings;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest, MemberResult, ReplicaError};
use coterie_core::replica::{Consistency, HEADER_BYTES, ReplicaRequest};
use coterie_core::store::{Caller, CommandOutcome, LeaseId, PutFailure, Right, SEMANTICS, StoreAnswer};

use super::Driver;
use crate::node::clock;
use crate::node::inbox::RequestSource;
use crate::node::log::LogLevel;

/// A request with its source and its deadline.
type HeldRequest = (RequestSource, Instant, MemberRequest);

/// Requests that wait until the member knows enough to handle them.
#[derive(Default)]
pub(super) struct HeldRequests {
    pub(super) requests: VecDeque<HeldRequest>,
    bytes: usize,
    /// A lower bound on the deadlines of the held requests.
    pub(super) until: Option<Instant>,
}

/// What a held request waits for.
#[derive(Clone, Copy)]
pub(super) enum HoldReason {
    /// See [`Driver::must_hold`].
    Semantics,
    /// See [`Driver::must_await_roles`].
    Roles,
    /// See [`Driver::must_await_store`].
    Store,
}

/// A worker of 0.11.0 logs this between "overloaded:" and "is reached".
const OUTDATED_WORKER: &str =
    "format 12, which gives no jobs to workers of 0.11.0 (stop this one, and upgrade it),";

const HELD_BYTES_MAX: usize = 64 << 20;
/// Keys in error messages are truncated to this many bytes.
const SHOWN_MAX: usize = 200;

/// Returns whether the answer to a request depends on the caller. Any user may check the members' health or
/// request a report that omits the log records (`Report(u64::MAX)`).
const fn needs_rights(ask: &MemberRequest) -> bool {
    use MemberRequest::{Members, Report, Status, Unwatch};
    !matches!(ask, Status | Members | Report(u64::MAX) | Unwatch(_))
}

/// For a request that bypasses the store, returns the required permission and the request's lease, if any.
const fn needed_right(ask: &MemberRequest) -> Option<(Right, Option<LeaseId>)> {
    match *ask {
        MemberRequest::Lease { lease, .. }
        | MemberRequest::Hold { lease, .. }
        | MemberRequest::Detached { lease, .. } => Some((Right::Lease, Some(lease))),
        MemberRequest::Change(_) | MemberRequest::Transfer(_) => Some((Right::Administer, None)),
        _ => None,
    }
}

impl Driver {
    pub(super) fn caller_of<'a>(&'a self, asker: &'a RequestSource) -> &'a Caller {
        asker.connection().map_or(&self.work.own_caller, |connection| &connection.caller)
    }

    /// Authorizes a request that bypasses the store. Returns an error if the caller's roles do not allow the request.
    pub(super) fn deny(&self, asker: &RequestSource, ask: &MemberRequest) -> Option<ReplicaError> {
        // A client using a former member's certificate will be disconnected soon. Deny its queued requests too.
        if let Some(certificate) = &asker.connection()?.peer_certificate
            && self.network.has_roles()
            && needs_rights(ask)
            && !self.network.is_of_a_member(Some(certificate))
        {
            let text = format!("the certificate of {:?} is no longer that of a member", certificate.name());
            return Some(ReplicaError::Unauthorized(text));
        }
        // Skip the role check for a caller that authenticates as a member. Such a caller could append
        // anything to the log anyway.
        let caller = Some(self.caller_of(asker)).filter(|caller| !caller.is_trusted)?;
        let (right, lease) = needed_right(ask)?;
        let is_allowed = match lease {
            Some(lease) if self.work.background.allows_renewal(caller, lease) => true,
            Some(lease) => self.with_machine(|machine| machine.state().may_use_lease(caller, lease)),
            None => self.may_administer(caller),
        };
        (!is_allowed).then(|| ReplicaError::Denied(self.denial(caller, right, b"")))
    }

    pub(super) fn may_administer(&self, caller: &Caller) -> bool {
        self.with_machine(|machine| machine.state().may_administer(caller))
    }

    /// Replaces the denials in the store's answer with messages for the caller.
    #[inline]
    pub(super) fn report_denial(&self, asker: &RequestSource, mut reply: MemberResult) -> MemberResult {
        if let Ok(MemberAnswer::Result { result, .. } | MemberAnswer::Queried(result)) = &mut reply
            && let Some(mut answer) = StoreAnswer::with_denials(result)
        {
            let explain = |right, key: &[u8]| self.denial(self.caller_of(asker), right, key);
            match &mut answer.reply {
                CommandOutcome::Denied { right, key } => {
                    return Err(ReplicaError::Denied(explain(*right, key)));
                }
                // After any other refusal, the worker would silently go on with transactions.
                CommandOutcome::OutdatedWorker => {
                    return Err(ReplicaError::Overloaded { limit: OUTDATED_WORKER.into() });
                }
                CommandOutcome::Batch(failures) => {
                    for (_, failure) in failures {
                        if let PutFailure::Denied { right, key } = failure {
                            *failure = PutFailure::Unauthorized(explain(*right, key));
                        }
                    }
                }
                _ => {}
            }
            *result = answer.to_bytes();
        }
        reply
    }

    fn denial(&self, caller: &Caller, right: Right, key: &[u8]) -> String {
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
        text
    }

    /// Prefixes a command or a query with a header that names the caller.
    #[inline]
    pub(super) fn add_header(
        &self,
        asker: &RequestSource,
        request: &mut ReplicaRequest,
    ) -> Result<(), ReplicaError> {
        let caller = self.caller_of(asker);
        match request {
            // Only members write the header. By sending its own header, a client could claim any name.
            ReplicaRequest::Command { command, .. } if Caller::is_in(command) => {
                return Err(ReplicaError::Malformed);
            }
            ReplicaRequest::Command { command, session, .. } => {
                // The replica's size limit includes room for the header. Check the size here, so that the client's
                // command cannot use that room.
                let bytes = command.len() + if session.is_some() { HEADER_BYTES } else { 2 };
                let limit = RaftSettings::ENTRY_BYTES_MAX;
                if bytes > limit {
                    return Err(ReplicaError::TooLarge { bytes: bytes as u64, limit: limit as u64 });
                }
                *command = caller.with_header(command, clock::unix_time().as_millis() as u64);
            }
            // A query needs a header only if roles restrict its caller. The header needs no timestamp,
            // because queries are not written to the log.
            ReplicaRequest::Query { query, consistency, .. } if !caller.is_trusted => {
                *query = caller.with_header(query, 0);
                // Turn a stale read into a lease read, because a lagging store could apply outdated roles.
                if *consistency == Consistency::Stale {
                    *consistency = Consistency::Lease;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns whether a request must wait until the store's quota is settled, and the log has reached the semantics
    /// that clients expect. A new or an old log is upgraded as soon as it has a leader. A command proposed before that
    /// could be refused as unknown, or escape the check of its caller's permissions.
    #[inline]
    pub(super) fn must_hold(&self, ask: &MemberRequest) -> bool {
        let is_ordered = matches!(
            ask,
            MemberRequest::Command { .. } | MemberRequest::CloseSession(_) | MemberRequest::Change(_)
        );
        let held = &self.work.held[HoldReason::Semantics as usize];
        // A request also waits behind those that are held already, so that requests keep their order.
        is_ordered && (!held.requests.is_empty() || !self.knows_semantics() || self.awaits_quota())
    }

    fn knows_semantics(&self) -> bool {
        let is_upgrading =
            self.config.upgrades_on_demand && self.work.semantics < self.config.format_version.min(SEMANTICS);
        self.work.semantics >= PROTOCOL_MIN && !is_upgrading
    }

    /// Explains why commands time out if the leader does not upgrade the log. A leader of 0.9.0 waits for all members.
    fn warn_of_old_log(&self) {
        if self.work.semantics < PROTOCOL_MIN && self.is_store_current() {
            let text = format!(
                "takes no commands while the cluster is in format {}: start all members on 0.9.0 or later, without \
                 `format_version`",
                self.work.semantics
            );
            self.network.log.once(LogLevel::Warning, text);
        }
    }

    /// Returns whether the store has applied an entry of the current term, and hence all earlier entries.
    pub(super) fn is_store_current(&self) -> bool {
        let term = self.with_machine(|machine| machine.applied().term);
        term > 0 && term == self.replica().raft().term()
    }

    /// Returns whether a request must wait until the member knows the current access roles, which may be
    /// newer than the snapshot that it started from. Commands are not held, because they are authorized in
    /// log order. Queries are not held either, because they already wait for a majority.
    #[inline]
    pub(super) fn must_await_roles(&self, asker: &RequestSource, ask: &MemberRequest) -> bool {
        // The client uses a peer's certificate, and that peer may have been removed while this member was cut off.
        if !self.work.has_caught_up && asker.connection().is_some_and(|it| it.peer_certificate.is_some()) {
            return needs_rights(ask) && !self.work.membership.is_empty();
        }
        if self.network.knows_roles() || self.caller_of(asker).is_trusted {
            return false;
        }
        match ask {
            // Do not hold a report that omits the log records: any user may read it, and `coterie doctor`
            // needs it most when there is no majority. If this member is in no cluster, hold no reports at
            // all, because its log records mention no keys.
            MemberRequest::Report(_) => needs_rights(ask) && !self.work.membership.is_empty(),
            _ => needed_right(ask).is_some(),
        }
    }

    /// Returns whether a request must wait for the job that has the store. Clients still learn that the member is alive,
    /// and renew their leases.
    #[inline]
    pub(super) fn must_await_store(&self, asker: &RequestSource, ask: &MemberRequest) -> bool {
        let held = &self.work.held[HoldReason::Store as usize];
        let job = &self.work.background;
        match *ask {
            MemberRequest::Members | MemberRequest::Status => false,
            MemberRequest::Lease { lease, renew: true }
                if job.allows_renewal(self.caller_of(asker), lease) =>
            {
                false
            }
            _ => job.has_store() || !held.requests.is_empty(),
        }
    }

    /// Holds a request until [`Driver::release`] retries it, or refuses it if too many are held.
    pub(super) fn hold(&mut self, reason: HoldReason, (asker, deadline, ask): HeldRequest) {
        let held = &mut self.work.held[reason as usize];
        if held.bytes > HELD_BYTES_MAX {
            return self.reply(asker, Err(ReplicaError::Overloaded { limit: "pending_bytes_max".into() }));
        }
        // Charge a fixed overhead per request, so that the limit also bounds requests that carry no command.
        held.bytes += 64 + if let MemberRequest::Command { command, .. } = &ask { command.len() } else { 0 };
        held.until = Some(held.until.map_or(deadline, |until| until.min(deadline)));
        held.requests.push_back((asker, deadline, ask));
    }

    /// Retries the held requests once `reason` no longer applies, and fails those that have timed out. Returns
    /// whether there may be new effects.
    pub(super) fn release(&mut self, reason: HoldReason) -> bool {
        let (now, Some(until)) = (self.work.now, self.work.held[reason as usize].until) else { return false };
        let is_settled = match reason {
            HoldReason::Semantics => self.knows_semantics() && !self.awaits_quota(),
            HoldReason::Roles => self.work.has_caught_up,
            HoldReason::Store => !self.work.background.has_store(),
        };
        if !is_settled && now < until {
            return false;
        }
        for (asker, deadline, ask) in std::mem::take(&mut self.work.held[reason as usize]).requests {
            if is_settled || now < deadline {
                // This holds the request again if it still cannot be handled.
                self.take_ask(asker, deadline.max(now), ask);
            } else {
                self.warn_of_old_log();
                self.reply(asker, Err(ReplicaError::TimedOut));
            }
        }
        true
    }

    /// Called when this member loses its leader. Until it catches up again, it may miss the removal of
    /// another member, so it cannot tell which members' certificates are still trusted.
    pub(super) fn doubt_membership(&mut self) {
        if self.config.tls.is_some() && self.network.has_roles() {
            self.work.has_caught_up = false;
            // Discard any read in flight, because a confirmation by the previous leader could be out of date.
            self.work.roles_probe = None;
        }
    }

    /// Begins a linearizable read, unless the member has caught up. The result is irrelevant: once the read completes,
    /// the store is up to date.
    pub(super) fn probe_roles(&mut self) {
        let has_leader = self.replica().raft().leader().is_some();
        if has_leader && !self.work.has_caught_up && self.work.roles_probe.is_none() {
            let query = Bytes::new();
            let consistency = Consistency::Linearizable;
            let read = ReplicaRequest::Query { query, consistency, deadline: Instant::NEVER };
            self.work.roles_probe = Some(self.request(RequestSource::Nobody, read));
        }
    }
}
