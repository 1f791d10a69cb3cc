//! Handles the requests of clients.

use std::rc::Rc;
use std::sync::Arc;

use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::time::Instant;
use coterie_core::base::wire::Decode;
use coterie_core::raft::{MembershipChange, RaftError, RaftRequest, RaftRole};
use coterie_core::replica::asks::{
    LEASES_LIMIT, MEMBERS_REQUEST_ID, MemberAnswer, MemberChange, MemberInfo, MemberRequest, MemberResult,
    MemberStatus, ReplicaError, WATCHES_LIMIT,
};
use coterie_core::replica::{ReplicaMessage, ReplicaRequest};
use coterie_core::store::{self, CommandOutcome, StoreAnswer, StoreCommand, StoreQuery};
use tokio::time::timeout;

use super::Driver;
use super::callers::HoldReason;
use crate::node::Config;
use crate::node::clients::ServedConnection;
use crate::node::inbox::{MemberInput, RequestSource};
use crate::node::log::LogLevel;
use crate::node::network::{AgreedConnection, MemberNetwork};
use crate::node::requests::{RequestKind, Subscription};
use crate::rpc::{CertificateOwner, KnownMember, backup_of};
use crate::system::locked;

/// A membership change must leave a majority of the voters responsive. A voter counts as unresponsive after
/// this many election timeouts of silence.
const SILENT_TIMEOUTS: u32 = 3;

impl Driver {
    pub(super) fn take_ask(&mut self, asker: RequestSource, deadline: Instant, mut ask: MemberRequest) {
        // A lease's `home` names a member, and the lease ends when that member's process exits. A remote client's
        // lease must outlive the member, so it may name none.
        if let (MemberRequest::Command { command, .. }, Some(_)) = (&mut ask, asker.connection()) {
            StoreCommand::clear_home(command);
        }
        if let MemberRequest::Unwatch(watch) = ask
            && let RequestSource::Client(connection, _) = &asker
        {
            self.work.abandoned.extend(locked(&connection.watches).remove(&watch));
        }
        if self.must_await_store(&asker, &ask) {
            return self.hold(HoldReason::Store, (asker, deadline, ask));
        }
        let Some((asker, ask)) = self.admit_named_secret((asker, deadline, ask)) else { return };
        if self.must_await_roles(&asker, &ask) {
            return self.hold(HoldReason::Roles, (asker, deadline, ask));
        }
        if let Some(denial) = self.deny(&asker, &ask) {
            return self.reply(asker, Err(denial));
        }
        // Answer the requests that need no replica even while closing, because clients use them to find the leader.
        if let Some(answer) = self.answer_at_once(&asker, &ask) {
            return self.reply(asker, Ok(answer));
        }
        if self.work.is_disk_full || self.work.closing.as_ref().is_some_and(|closing| !closing.serves()) {
            return self.reply(asker, Err(ReplicaError::Stopped("the member is closing".into())));
        }
        self.upgrade_if_needed(&ask);
        if self.must_hold(&ask) {
            return self.hold(HoldReason::Semantics, (asker, deadline, ask));
        }
        if let MemberRequest::Transfer(to) = ask
            && let Some(outcome) = self.forward_transfer(to)
        {
            return self.reply(asker, Err(outcome));
        }
        self.pass_on_or_hold(asker, deadline, ask);
    }

    /// Passes a request that is admitted on to the replica.
    pub(super) fn pass_on(&mut self, asker: RequestSource, deadline: Instant, mut ask: MemberRequest) {
        let kind = RequestKind::of(&ask);
        if let Some(limit) = self.limit_reached(&asker, kind) {
            let caller = self.caller_of(&asker).described();
            let text = format!("refused a request of {caller}, which has reached {limit}");
            self.network.log.once(LogLevel::Warning, text);
            return self.reply(asker, Err(ReplicaError::Overloaded { limit: limit.into() }));
        }
        if let MemberRequest::Query { query, .. } = &mut ask {
            let agreed = || self.replica().agreed_time(self.work.now);
            StoreQuery::set_time(query, || agreed().map_or(0, |time| time.as_millis() as u64));
        }
        match ask.into_request(deadline) {
            Ok(mut request) => match self.add_header(&asker, &mut request) {
                Ok(()) => {
                    if let Some(connection) = asker.connection().filter(|_| kind == RequestKind::Grant) {
                        locked(&connection.lease_count).requested += 1;
                    }
                    let id = self.work.requests.add_timed(asker, kind, self.work.now);
                    self.executor.request(self.work.now, id, request);
                }
                Err(error) => self.reply(asker, Err(error)),
            },
            Err(MemberRequest::Change(changes)) => self.find_members(asker, deadline, changes),
            Err(MemberRequest::Watch { watch }) => match (asker, Subscription::read(watch)) {
                (RequestSource::Client(connection, number), Some(watch)) => {
                    connection.begin_watch();
                    self.watch(&connection, number, Box::new(watch));
                }
                (asker, _) => self.reply(asker, Err(ReplicaError::Malformed)),
            },
            Err(_) => self.reply(asker, Err(ReplicaError::Malformed)),
        }
    }

    pub(super) fn request(&mut self, asker: RequestSource, request: ReplicaRequest) -> RequestId {
        let id = self.work.requests.add(asker);
        self.executor.request(self.work.now, id, request);
        id
    }

    /// Forwards a leadership transfer request to the leader, if that is another member.
    /// Returns the reply for the client. The client then checks for itself which member is the leader.
    fn forward_transfer(&mut self, to: NodeId) -> Option<ReplicaError> {
        let raft = self.replica().raft();
        let leader = raft.leader().filter(|leader| ![to, raft.id()].contains(leader))?;
        if !self.network.is_connected(leader) {
            return None;
        }
        if raft.membership().weight(to).is_none_or(|weight| weight == 0) {
            return Some(RaftError::NoTarget { to }.into());
        }
        let message = ReplicaMessage::Transfer { term: raft.term(), to };
        self.work.messages.push((leader, message));
        Some(ReplicaError::Unknown)
    }

    /// Returns the name of the per-client limit that a request would exceed, if any.
    fn limit_reached(&self, asker: &RequestSource, kind: RequestKind) -> Option<&'static str> {
        let ServedConnection { watches, lease_count: leases, .. } = &**asker.connection()?;
        let Config { watches_max, leases_max, .. } = self.config;
        match kind {
            RequestKind::Watch if locked(watches).len() >= watches_max => Some(WATCHES_LIMIT),
            RequestKind::Grant if !locked(leases).is_below(leases_max, self.replica()) => Some(LEASES_LIMIT),
            _ => None,
        }
    }

    /// Updates the client's lease count when its request for a new lease is answered.
    pub(super) fn count_lease(&self, asker: &RequestSource, reply: &MemberResult) {
        let Some(connection) = asker.connection() else { return };
        let mut count = locked(&connection.lease_count);
        count.requested -= 1;
        if let Ok(MemberAnswer::Result { result, .. }) = reply
            && let Ok(answer) = StoreAnswer::from_bytes(result.clone(), store::VERSION)
            && let CommandOutcome::Granted { lease, attachment } = answer.reply
        {
            count.add(lease, attachment, self.replica());
        }
    }

    /// Returns the answer to a request if it can be answered without the replica.
    fn answer_at_once(&self, asker: &RequestSource, ask: &MemberRequest) -> Option<MemberAnswer> {
        Some(match *ask {
            MemberRequest::Status => MemberAnswer::Status(self.status()),
            MemberRequest::Members if matches!(asker, RequestSource::Client(_, MEMBERS_REQUEST_ID)) => {
                self.routes()
            }
            MemberRequest::Members => self.members(),
            MemberRequest::Report(first) => MemberAnswer::Report(self.report(self.caller_of(asker), first)),
            MemberRequest::Hold { lease, attachment } => {
                // A caller inside this process ends together with the member, so its leases need not be recorded.
                if let RequestSource::Client(connection, _) = asker {
                    connection.hold(lease, attachment, self.replica());
                }
                MemberAnswer::Done
            }
            MemberRequest::Unwatch(_) => MemberAnswer::Done,
            _ => return None,
        })
    }

    fn status(&self) -> MemberStatus {
        let status = self.replica().status(&self.config.name);
        let identity = self.network.identity.get();
        MemberStatus { cluster: if identity == 0 { status.cluster } else { identity }, ..status }
    }

    /// Returns the members and their leader, as far as this member knows.
    fn members(&self) -> MemberAnswer {
        let raft = self.replica().raft();
        // A client leaves a member that names no leader.
        let leader = raft.leader_in_contact(self.work.now);
        MemberAnswer::Members { term: raft.term(), leader, members: self.member_infos() }
    }

    /// Answers a client that asks where to connect. Until a new member has caught up, its log lists no members or former
    /// ones, so it adds the peers from its address book.
    fn routes(&self) -> MemberAnswer {
        let raft = self.replica().raft();
        let membership = &self.work.membership;
        let mut members = self.member_infos();
        if raft.leader().is_some_and(|leader| !membership.contains(leader)) {
            let is_unlisted = |it: &KnownMember| it.id != raft.id() && !membership.contains(it.id);
            let unlisted = self.network.known().into_iter().filter(is_unlisted);
            members.extend(unlisted.map(|KnownMember { id, name, address, .. }| MemberInfo {
                id,
                name,
                address,
                vote: None,
            }));
        }
        MemberAnswer::Members { term: raft.term(), leader: raft.leader_in_contact(self.work.now), members }
    }

    pub(super) fn member_infos(&self) -> Vec<MemberInfo> {
        let membership = &self.work.membership;
        // List a promoted member as a voter only once the joint configuration has ended. Until then the old voters need
        // a majority among themselves, so the list must not suggest that one of them can be stopped.
        let is_promoted = |id| !membership.is_joint() || membership.outgoing().contains(&id);
        let info = |id| {
            let (name, address) = self.network.find(id).map_or_default(|known| (known.name, known.address));
            MemberInfo { id, name, address, vote: membership.weight(id).filter(|_| is_promoted(id)) }
        };
        membership.members().into_iter().map(info).collect()
    }

    /// Connects to new members to learn their ids. The result arrives in the inbox as a [`MemberInput::Change`].
    fn find_members(&mut self, asker: RequestSource, deadline: Instant, changes: Vec<MemberChange>) {
        let raft = self.replica().raft();
        // Only the leader can change the membership, so only the leader dials the new member.
        if raft.role() != RaftRole::Leader {
            let error = ReplicaError::NotLeader { term: raft.term(), leader: raft.leader() };
            return self.reply(asker, Err(error));
        }
        let caller = self.caller_of(&asker).described();
        for change in &changes {
            let what = match change {
                MemberChange::Add { name, address } => format!("add {name} ({address})"),
                MemberChange::Promote { id, .. } => format!("promote {}", self.name_of(*id)),
                MemberChange::Demote(id) => format!("demote {}", self.name_of(*id)),
                MemberChange::Remove(id) => format!("remove {}", self.name_of(*id)),
            };
            self.network.log.once(LogLevel::Info, format!("{caller} asks to {what}"));
        }
        // Use a separate task, because a handshake may take seconds and must not block the driver.
        let network = Rc::clone(&self.network);
        let left = deadline.since(self.work.now);
        tokio::task::spawn_local(async move {
            let resolved = timeout(left, find_all(&network, changes)).await;
            let resolved = resolved.unwrap_or_else(|_| Err("the new member does not answer".to_owned()));
            let request = resolved.map(|changes| RaftRequest::Change { changes, deadline });
            network.report(MemberInput::Change(asker, request));
        });
    }

    /// Refuses to remove or demote a voter unless the leader has recently heard from a majority of the remaining
    /// voters. Without that majority, the cluster could not even undo the change.
    pub(super) fn check_majority(&self, request: RaftRequest) -> Result<RaftRequest, String> {
        let raft = self.replica().raft();
        let RaftRequest::Change { changes, .. } = &request else { return Ok(request) };
        // An invalid change, or any change on a follower, needs no check here, because Raft refuses it.
        let (Ok(joint), RaftRole::Leader) = (raft.membership().begin(changes), raft.role()) else {
            return Ok(request);
        };
        let now = self.work.now;
        let next = joint.leave();
        let connected = self.network.connected();
        let is_heard = |id: &NodeId| {
            let heard = self.work.observations.heard.get(id).filter(|_| connected.contains(id));
            *id == raft.id()
                || heard.is_some_and(|at| now.since(*at) / SILENT_TIMEOUTS < self.config.election_timeout)
        };
        let silent: Vec<String> =
            next.each_voter().filter(|id| !is_heard(id)).map(|id| self.name_of(id)).collect();
        let voters = next.voters().len();
        if 2 * silent.len() < voters || raft.membership().each_voter().all(|id| next.is_voter(id)) {
            return Ok(request);
        }
        let up = voters - silent.len();
        let silent = silent.join(" and ");
        Err(format!(
            "the cluster would lose its majority: only {up} of the {voters} remaining voters would answer, because the \
             leader does not hear from {silent}. First start or remove {silent}"
        ))
    }

    /// Handles the end of a client's connection and abandons its requests. If the client has exited, also
    /// reports its leases as detached, so that they may end.
    pub(super) fn lose_client(&mut self, connection: Arc<ServedConnection>, has_exited: bool) {
        let theirs =
            |asker: &RequestSource| asker.connection().is_some_and(|whose| Arc::ptr_eq(whose, &connection));
        for held in &mut self.work.held {
            held.requests.retain(|(asker, ..)| !theirs(asker));
        }
        self.work.waiting_takes.forget(&connection);
        self.work.abandoned.extend(self.work.requests.of(theirs));
        if !has_exited || locked(&connection.holds).count() == 0 {
            return;
        }
        // Once the leases are reported as detached, the leader ends them after the default grace period. If this
        // client was granted a longer period, delay the report: send `Gone` again after the extra time. That happens
        // only once, because `take_grace` resets the client's period.
        let wait = connection.take_grace().saturating_sub(self.config.grace.unwrap_or_default());
        if !wait.is_zero() {
            let network = Rc::clone(&self.network);
            tokio::task::spawn_local(async move {
                tokio::time::sleep(wait).await;
                network.report(MemberInput::Gone { connection, has_exited });
            });
            return;
        }
        let holds = std::mem::take(&mut *locked(&connection.holds));
        for (lease, attachment) in holds.iter() {
            self.request(RequestSource::Nobody, ReplicaRequest::Detached { lease, attachment });
        }
    }
}

async fn find_all(
    network: &Rc<MemberNetwork>,
    changes: Vec<MemberChange>,
) -> Result<Vec<MembershipChange>, String> {
    let mut resolved = Vec::with_capacity(changes.len());
    for change in changes {
        resolved.push(match change {
            MemberChange::Add { name, address } => {
                MembershipChange::AddLearner(find(network, &name, &address).await?)
            }
            MemberChange::Promote { id, weight } => MembershipChange::AddVoter(id, weight),
            MemberChange::Demote(id) => MembershipChange::Demote(id),
            MemberChange::Remove(id) => MembershipChange::Remove(id),
        });
    }
    Ok(resolved)
}

/// Returns the id of the member that listens at `address`, if it has the expected name.
async fn find(network: &Rc<MemberNetwork>, name: &str, address: &str) -> Result<NodeId, String> {
    let AgreedConnection { agreement, certificate, .. } =
        network.introduce(address).await.map_err(|error| format!("{address}: {error}"))?;
    let hello = agreement.hello;
    if hello.name != name {
        return Err(format!("{address} is {:?} and not {name:?}", hello.name));
    }
    // Refuse a member that was restored from a backup. Its log begins with a snapshot, which the leader would
    // mistake for part of the cluster's log.
    if !hello.formed && backup_of(hello.id).is_some() {
        return Err(format!(
            "{name:?} has a restored directory, which begins a new cluster: start it with an empty one"
        ));
    }
    // Refuse a certificate that was issued to a client. If a member used it, every client with that
    // certificate would count as a member and bypass the roles.
    if let Some(CertificateOwner::Named(certified)) = certificate.as_ref().map(|it| &it.owner)
        && network.has_roles()
        && certified != name
        && !network.is_of_a_member(certificate.as_ref())
    {
        return Err(format!(
            "roles are on, and the certificate of {name:?} has the name {certified:?}: give it one with its own name, or \
             that of the other members"
        ));
    }
    // Record the new member's address, which is needed to replicate to it. The log will hold only its id.
    network.learn(hello.members.into_iter().filter(|known| known.id == hello.id));
    Ok(hello.id)
}
