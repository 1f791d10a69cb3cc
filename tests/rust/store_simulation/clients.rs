//! The clients in the standard simulation of a store.
//!
//! The clients retry, abandon requests and close sessions. Without that, the tests find some planted bugs
//! late or never.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::random::{Random, mix};
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::replica::{self, Consistency, ReplicaError, ReplicaRequest, SessionId, SessionStamp};
use coterie_core::store::{
    CommandOutcome, Compare, ComparedValue, Comparison, KeyRange, LeaseId, LockKind, Put, PutLease,
    RangeQuery, ReadAt, Revision, SEMANTICS, StoreAnswer, StoreCommand, StoreOperation, StoreQuery,
    StoreRefusal, WatchQuery,
};
use coterie_core::verification::sim::LoadRequests;
use coterie_core::verification::sim::standard::{
    LoadGenerator, Operator, PendingRequest, Serves, SimulatedClient, own_alarm,
};

use super::Clients;

/// A kind of client operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sets a key, with or without a lease.
    Put,
    /// Reads keys at the current or a past revision, or queries locks, leases and the store's status.
    Read,
    /// Deletes keys.
    Delete,
    /// Runs a transaction.
    Transact,
    /// Sets or deletes a key if it is as expected.
    Swap,
    /// Queues for a lock, or leaves the queue.
    Lock,
    /// Opens sessions, and stamps commands with them.
    Session,
    /// Disconnects without releasing its lease, or attaches to the lease at another member.
    Detach,
    /// Does not renew its lease for a while.
    Linger,
    /// Ends its lease.
    Revoke,
    /// Compacts history.
    Compact,
    /// Watches keys.
    Watch,
    /// Revokes its lease and closes its session; afterwards it sends the last command of that session again.
    Close,
    /// Queues for a semaphore or a read-write lock, or leaves the queue.
    Share,
}

impl Action {
    /// All kinds but [`Action::Share`], which is added after the other draws so that it does not change the
    /// scenarios of existing seeds.
    pub const FIRST: [Self; 13] = [
        Self::Put,
        Self::Read,
        Self::Delete,
        Self::Transact,
        Self::Swap,
        Self::Lock,
        Self::Session,
        Self::Detach,
        Self::Linger,
        Self::Revoke,
        Self::Compact,
        Self::Watch,
        Self::Close,
    ];
}

/// The clients, and an operator that transfers leadership and changes the membership.
pub type StoreClients = LoadGenerator<StoreClient>;

/// Tracks which members run the current release: they answer a probe query that the first release refuses.
#[derive(Clone, Debug, Default)]
struct ReleaseProbes {
    asked: BTreeMap<RequestId, NodeId>,
    met: BTreeSet<NodeId>,
}

/// A client of a store.
#[derive(Clone, Debug)]
pub struct StoreClient {
    number: u64,
    /// See [`Clients::are_remote`].
    is_remote: bool,
    random: Random,
    session: Option<SessionId>,
    sequence: u64,
    /// A stamped command to retry, because its outcome is unknown.
    again: Option<(SessionStamp, StoreCommand)>,
    /// The last stamped command that the client sent.
    last: Option<(SessionStamp, StoreCommand)>,
    lease: Option<Holding>,
    /// The client does not renew its lease before this time.
    idle_until: Instant,
    renewing: Option<RequestId>,
    /// The latest revision that the client has seen.
    revision: Revision,
    watch: Option<Watching>,
    tags: u64,
}

/// The state that all clients of a simulation share.
#[derive(Clone, Debug)]
pub struct Script {
    clients: Clients,
    members: u64,
    /// The members known to run the current release.
    probes: ReleaseProbes,
}

/// A lease that a client believes it holds.
#[derive(Clone, Debug)]
struct Holding {
    lease: LeaseId,
    attachment: u64,
    home: NodeId,
    /// The locks that the client holds or queues for.
    queued: Vec<u64>,
}

#[derive(Clone, Debug)]
struct Watching {
    id: Option<RequestId>,
    keys: KeyRange,
    /// The revision from which the watch continues, or 0 for the next event.
    from: Revision,
    /// Whether the last query timed out. If so, the next one does not wait for an event, but returns the
    /// revision from which to continue.
    checks: bool,
    /// Whether the client also watches the entries of lock queues, as clients of the first release do.
    places: bool,
}

/// The kind of request that a client is waiting on.
#[derive(Clone, Debug)]
pub enum Intent {
    /// The opening of a session.
    Session,
    /// The closing of a session.
    Closing,
    /// A command.
    Command(Option<SessionStamp>, StoreCommand, NodeId),
    /// A query.
    Query,
}

// The ids of a client's own timers.
const RENEW: u64 = 0;
const WATCH: u64 = 1;
const PROBE: u64 = 2;

/// How often the members are probed for their release.
const PROBE_INTERVAL: Duration = Duration::from_millis(700);

/// The prefixes of the keys that clients watch.
const PREFIXES: [&str; 3] = ["k", "l0/", ""];

/// Clients choose lease ids from this one upward. The store derives the others from the entry's index.
pub(super) const NAMED: LeaseId = 1_000_000;

/// Returns the name of a lock. Lock 2 is nested under the prefix of lock 0.
pub(super) fn lock_name(number: u64) -> Bytes {
    (if number == 2 { "l0/2".to_owned() } else { format!("l{number}") }).into()
}

fn key_name(number: u64) -> Bytes {
    format!("k{number}").into()
}

/// Returns the clients for `seed`, and an operator.
pub(super) fn store_clients(
    seed: u64,
    members: u64,
    clients: Clients,
    operator: Option<Operator>,
) -> StoreClients {
    let mut random = Random::new(mix(seed ^ 0x7061_7472_6f6e_7321));
    let are_remote = clients.are_remote;
    let each =
        (0..clients.count).map(|number| StoreClient::new(number, are_remote && number > 0, random.split()));
    // Floating-point division gives the same result everywhere. An invalid rate counts as 0.
    let interval = Duration::from_nanos((clients.count as f64 * 1e9 / clients.rate.max(0.0)) as u64);
    let script = Script { clients, members, probes: ReleaseProbes::default() };
    LoadGenerator::new(each, script, interval, members, operator)
}

impl Script {
    /// Probes each member for its release. Once all run the current one, tells them about each other's
    /// release, as real members learn it from their connections.
    fn probe<P: Serves<StoreClient>>(&mut self, asks: &mut LoadRequests<'_, P>) {
        let watch = WatchQuery {
            keys: KeyRange::One("k0".into()),
            from: 0,
            previous: false,
            wait: false,
            places: false,
        };
        // Members that are down never answer, so the probes of the last round are dropped.
        self.probes.asked.clear();
        // This includes nodes that are not members yet: after the switch to newer semantics, the members
        // would refuse a node of an older release.
        let all = self.probes.met.len() as u64 == self.members;
        for node in (1..=self.members).map(NodeId) {
            for member in self.probes.met.iter().copied().filter(|_| all) {
                asks.request(node, ReplicaRequest::Met { member, semantics: SEMANTICS });
            }
            let (query, deadline) =
                (StoreQuery::Watch(watch.clone()).to_bytes(), asks.clock(node) + PROBE_INTERVAL);
            let id = asks
                .request(node, ReplicaRequest::Query { query, consistency: Consistency::Stale, deadline });
            self.probes.asked.insert(id, node);
        }
    }
}

impl SimulatedClient for StoreClient {
    type Request = ReplicaRequest;
    type Answer = replica::MemberAnswer;
    type Error = ReplicaError;
    type Intent = Intent;
    type Shared = Script;

    fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    fn begin<P: Serves<Self>>(&mut self, script: &mut Script, asks: &mut LoadRequests<'_, P>) {
        self.wake_for(RENEW, script.clients.ttl / 3, asks);
        if script.clients.actions.contains(&Action::Watch) {
            self.begin_watch(0);
            self.watch(script, asks);
        }
        // The first client probes on behalf of all.
        if self.number == 0 {
            self.wake_for(PROBE, PROBE_INTERVAL, asks);
        }
    }

    fn ask<P: Serves<Self>>(
        &mut self,
        script: &mut Script,
        asks: &mut LoadRequests<'_, P>,
    ) -> Option<PendingRequest<Intent>> {
        let clients = &script.clients;
        let node = self.draw_member(script.members);
        let deadline = asks.clock(node) + clients.timeout;
        let Some((request, intent)) = self.draw(clients, node, deadline, asks.now()) else {
            let detached = self.lease.take().filter(|_| clients.actions.contains(&Action::Detach));
            if let Some(holding) = detached {
                Self::disconnect(&holding, asks);
            }
            return None;
        };
        // The previous member may report the disconnection before the client attaches at another member.
        if let Intent::Command(_, StoreCommand::Attach { .. }, _) = &intent
            && let Some(holding) = self.lease.clone()
            && (!self.is_remote || self.chance(3))
        {
            Self::disconnect(&holding, asks);
        }
        // A client revokes its lease before it closes its session, without waiting for the answer.
        if let Intent::Closing = &intent
            && let Some(Holding { lease, .. }) = self.lease.take()
        {
            let command = StoreCommand::Revoke { lease }.to_bytes();
            asks.request(node, ReplicaRequest::Command { session: None, command, deadline });
        }
        let id = asks.request(node, request);
        let locks = matches!(
            &intent,
            Intent::Command(_, StoreCommand::Acquire { .. } | StoreCommand::AcquireFor { .. }, _)
        );
        let timeout = self.draw_timeout(clients.timeout * if locks { 2 } else { 1 });
        Some(PendingRequest { id, node, intent, timeout })
    }

    fn answered(
        &mut self,
        request: PendingRequest<Intent>,
        answer: Result<replica::MemberAnswer, ReplicaError>,
    ) {
        self.handle_answer(request.intent, answer);
    }

    fn timed_out<P: Serves<Self>>(
        &mut self,
        request: PendingRequest<Intent>,
        _script: &mut Script,
        asks: &mut LoadRequests<'_, P>,
    ) {
        // The client either cancels the request or just stops waiting.
        if self.chance(2) {
            asks.request(request.node, ReplicaRequest::Abandon(vec![request.id]));
        }
        self.handle_answer(request.intent, Err(ReplicaError::Unknown));
    }

    fn answered_beside<P: Serves<Self>>(
        &mut self,
        id: RequestId,
        answer: &Result<replica::MemberAnswer, ReplicaError>,
        script: &mut Script,
        asks: &mut LoadRequests<'_, P>,
    ) -> bool {
        if let Some(node) = script.probes.asked.remove(&id) {
            if matches!(store_answer(answer), Some(StoreAnswer { reply: CommandOutcome::Events { .. }, .. }))
            {
                script.probes.met.insert(node);
            }
        } else if self.renewing == Some(id) {
            self.renewing = None;
            if *answer == Err(ReplicaError::LeaseNotFound) {
                self.lease = None;
            }
        } else if self.watch.as_ref().is_some_and(|watching| watching.id == Some(id)) {
            let soon = self.handle_watch_answer(answer);
            let wait = if soon { 1 } else { 20 + self.random.below(80) };
            self.wake_for(WATCH, Duration::from_millis(wait), asks);
        } else {
            return false;
        }
        true
    }

    fn woken<P: Serves<Self>>(
        &mut self,
        alarm: u64,
        id: RequestId,
        script: &mut Script,
        asks: &mut LoadRequests<'_, P>,
    ) {
        match alarm {
            RENEW => self.renew(script, asks),
            PROBE => {
                script.probe(asks);
                self.wake_for(PROBE, PROBE_INTERVAL, asks);
            }
            // Either the watch was not answered in time, or the pause before the next one is over (then
            // `watching.id` is `None`).
            _ if self.watch.as_ref().is_some_and(|watching| watching.id.is_none_or(|waits| waits == id)) => {
                self.watch(script, asks);
            }
            _ => {}
        }
    }
}

impl StoreClient {
    const fn new(number: u64, is_remote: bool, random: Random) -> Self {
        Self {
            number,
            is_remote,
            random,
            session: None,
            sequence: 0,
            again: None,
            last: None,
            lease: None,
            idle_until: Instant::ZERO,
            renewing: None,
            revision: 0,
            watch: None,
            tags: 0,
        }
    }

    /// Closes the connection to the client's member.
    fn disconnect<P: Serves<Self>>(
        &Holding { lease, attachment, home, .. }: &Holding,
        asks: &mut LoadRequests<'_, P>,
    ) {
        asks.request(home, ReplicaRequest::Detached { lease, attachment });
    }

    /// Returns the `home` of a lease granted at `node`: the member whose crash ends the lease, or 0 for none.
    const fn home(&self, node: NodeId) -> u64 {
        if self.is_remote { 0 } else { node.0 }
    }

    fn draw_member(&mut self, members: u64) -> NodeId {
        NodeId(1 + self.random.below(members))
    }

    fn wake_for<P: Serves<Self>>(&self, alarm: u64, after: Duration, asks: &mut LoadRequests<'_, P>) {
        asks.wake_at(asks.now() + after, own_alarm(self.number, alarm, RequestId(0)));
    }

    /// Renews the client's lease, unless the client has none or is letting it expire.
    fn renew<P: Serves<Self>>(&mut self, script: &Script, asks: &mut LoadRequests<'_, P>) {
        let (drawn, ttl) = (self.draw_member(script.members), script.clients.ttl);
        if let Some(holding) = &self.lease
            && self.idle_until <= asks.now()
        {
            // Usually ask the member to which the lease is attached.
            let node = if self.random.below(4) > 0 { holding.home } else { drawn };
            let renew = self.random.below(8) > 0;
            let deadline = asks.clock(node) + ttl / 2;
            self.renewing =
                Some(asks.request(node, ReplicaRequest::Lease { lease: holding.lease, renew, deadline }));
        }
        // Renew after a third of the time to live, so that the lease survives one lost renewal.
        self.wake_for(RENEW, ttl / 3, asks);
    }

    fn watch<P: Serves<Self>>(&mut self, script: &Script, asks: &mut LoadRequests<'_, P>) {
        let (node, timeout) = (self.draw_member(script.members), script.clients.timeout);
        let deadline = asks.clock(node) + timeout * 2;
        let Some(watching) = &mut self.watch else { return };
        let watch = WatchQuery {
            keys: watching.keys.clone(),
            from: watching.from,
            previous: self.random.below(2) == 0,
            wait: !watching.checks,
            places: watching.places,
        };
        let query = StoreQuery::Watch(watch).to_bytes();
        let id =
            asks.request(node, ReplicaRequest::Query { query, consistency: Consistency::Stale, deadline });
        watching.id = Some(id);
        // A member that crashes never answers, so the client sets its own timer, well after the deadline.
        asks.wake_at(asks.now() + timeout * 4, own_alarm(self.number, WATCH, id));
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.random.below(one_in) == 0
    }

    /// Returns the next request, or `None` if the client disconnects without releasing its lease.
    fn draw(
        &mut self,
        clients: &Clients,
        node: NodeId,
        deadline: Instant,
        now: Instant,
    ) -> Option<(ReplicaRequest, Intent)> {
        if let Some((stamp, command)) = self.again.take() {
            return Some(request(Some(stamp), command, node, deadline, clients));
        }
        if clients.actions.contains(&Action::Session) && self.session.is_none() && !self.chance(4) {
            return Some((ReplicaRequest::OpenSession { deadline }, Intent::Session));
        }
        let choice = self.random.below(clients.actions.len() as u64) as usize;
        let command = match clients.actions[choice] {
            Action::Read => {
                let query = self.query(clients).to_bytes();
                let kinds = [Consistency::Linearizable, Consistency::Lease, Consistency::Stale];
                let consistency = kinds[self.random.below(3) as usize];
                return Some((ReplicaRequest::Query { query, consistency, deadline }, Intent::Query));
            }
            Action::Detach if self.lease.is_some() && self.chance(6) => {
                if self.chance(2) {
                    (self.session, self.again) = (None, None);
                    return None;
                }
                let lease = self.lease.as_ref().map_or(0, |holding| holding.lease);
                StoreCommand::Attach { lease, home: self.home(node) }
            }
            Action::Close if self.chance(4) => match self.session {
                Some(session) => {
                    self.session = None;
                    return Some((ReplicaRequest::CloseSession { session, deadline }, Intent::Closing));
                }
                // The last command of an earlier session is sent again. If that session is closed, it must
                // not take effect.
                None => match self.last.clone() {
                    Some((stamp, command)) => {
                        return Some(request(Some(stamp), command, node, deadline, clients));
                    }
                    None => self.put(clients, node),
                },
            },
            Action::Linger if self.chance(6) => {
                // Longer than the time to live, so that the lease can expire.
                self.idle_until = now + clients.ttl * 2;
                self.put(clients, node)
            }
            Action::Revoke if self.chance(8) && self.lease.is_some() => {
                StoreCommand::Revoke { lease: self.lease.as_ref().map_or(0, |holding| holding.lease) }
            }
            Action::Compact if self.chance(4) => {
                StoreCommand::Compact { revision: self.revision.saturating_sub(self.random.below(40)) }
            }
            Action::Lock => self.lock(clients, node, false),
            Action::Share => self.lock(clients, node, true),
            Action::Delete if self.chance(2) => {
                let key = key_name(self.random.below(clients.keys));
                let keys =
                    if self.chance(6) { KeyRange::prefix(PREFIXES[0].into()) } else { KeyRange::One(key) };
                StoreCommand::Delete { keys, previous: self.chance(2) }
            }
            Action::Transact => self.transaction(clients),
            Action::Swap => {
                let key = key_name(self.random.below(clients.keys));
                let expected = self.expected();
                let value = self.chance(5).then(Bytes::new).map_or_else(|| Some(self.value()), |_| None);
                StoreCommand::CompareAndSwap { key, expected, value, lease: PutLease::None }
            }
            // An action whose condition above does not hold also becomes a put.
            _ => self.put(clients, node),
        };
        let stamp = self.session.filter(|_| !self.chance(8)).map(|session| self.stamp(session));
        self.last = stamp.map(|stamp| (stamp, command.clone())).or_else(|| self.last.take());
        Some(request(stamp, command, node, deadline, clients))
    }

    fn value(&mut self) -> Bytes {
        self.tags += 1;
        format!("{}:{}", self.number, self.tags).into()
    }

    /// Returns the lease for a put: the client's own, the key's current one, or none.
    fn own_lease(&mut self) -> PutLease {
        match &self.lease {
            Some(holding) if self.random.below(2) == 0 => PutLease::With(holding.lease),
            _ if self.random.below(6) == 0 => PutLease::Keep,
            _ => PutLease::None,
        }
    }

    /// Returns a put or, sometimes, a lease grant if the client has no lease.
    fn put(&mut self, clients: &Clients, node: NodeId) -> StoreCommand {
        if self.lease.is_none() && self.chance(3) {
            return self.grant(clients, node);
        }
        let key = key_name(self.random.below(clients.keys));
        let (lease, previous) = (self.own_lease(), self.chance(3));
        let value = if self.chance(10) { None } else { Some(self.value()) };
        StoreCommand::Put(Put { key, value, lease, previous })
    }

    fn grant(&mut self, clients: &Clients, node: NodeId) -> StoreCommand {
        // Lease ids are reused: a command that was meant for an earlier lease must not affect a later one.
        let lease = if self.chance(2) { 0 } else { NAMED + self.number };
        StoreCommand::Grant { lease, ttl: clients.ttl, home: self.home(node) }
    }

    fn lock(&mut self, clients: &Clients, node: NodeId, shares: bool) -> StoreCommand {
        let number = self.random.below(clients.locks);
        let Some(holding) = &mut self.lease else { return self.grant(clients, node) };
        let (lease, name) = (holding.lease, lock_name(number));
        if let Some(at) = holding.queued.iter().position(|queued| *queued == number)
            && self.random.below(4) > 0
        {
            holding.queued.swap_remove(at);
            return StoreCommand::Release { name, lease };
        }
        if !holding.queued.contains(&number) {
            holding.queued.push(number);
        }
        let value = if self.chance(3) { self.value() } else { Bytes::new() };
        let wait = !self.chance(6);
        let (lock_kind, value) = match (shares, self.random.below(4)) {
            (false, 0) => (LockKind::Lock, value),
            (false, 1) => (LockKind::Election, value),
            (false, _) => return StoreCommand::Acquire { name, lease, value, wait },
            (true, 0) => (LockKind::Writer, value),
            (true, 1) => (LockKind::Reader, value),
            // Occasionally use a different number of permits, which the store must refuse while the semaphore
            // is in use.
            (true, _) => (LockKind::Permit, if self.chance(12) { "1" } else { "2" }.into()),
        };
        StoreCommand::AcquireFor { lock_kind, name, lease, value, wait }
    }

    fn expected(&mut self) -> Option<ComparedValue> {
        Some(match self.random.below(5) {
            0 => return None,
            1 => ComparedValue::Version(1 + self.random.below(3)),
            2 => ComparedValue::Modified(self.revision),
            3 => ComparedValue::Lease(0),
            _ => ComparedValue::Created(self.revision.saturating_sub(self.random.below(10))),
        })
    }

    fn transaction(&mut self, clients: &Clients) -> StoreCommand {
        let mut compares = Vec::new();
        for _ in 0..self.random.below(3) {
            let is =
                [Comparison::Equal, Comparison::Greater, Comparison::NotEqual][self.random.below(3) as usize];
            let keys = KeyRange::One(key_name(self.random.below(clients.keys)));
            let expected = self.expected().unwrap_or(ComparedValue::Version(0));
            compares.push(Compare { keys, is, expected });
        }
        let mut branch = || (0..self.random.below(5)).map(|_| self.operation(clients)).collect();
        let (success, failure) = (branch(), branch());
        StoreCommand::Transaction { compares, success, failure }
    }

    fn operation(&mut self, clients: &Clients) -> StoreOperation {
        let key = key_name(self.random.below(clients.keys));
        match self.random.below(6) {
            0 => StoreOperation::Delete { keys: KeyRange::One(key), previous: true },
            1 => StoreOperation::Range(RangeQuery {
                limit: 4,
                ..RangeQuery::of(KeyRange::prefix(PREFIXES[0].into()))
            }),
            2 => {
                // A client without a lease names one that does not exist. Then the transaction must have no
                // effect at all.
                let lease = self.lease.as_ref().map_or(77, |holding| holding.lease);
                let value = Some(self.value());
                StoreOperation::Put(Put { key, value, lease: PutLease::With(lease), previous: false })
            }
            _ => {
                let value = self.value();
                StoreOperation::Put(Put { previous: true, ..Put::new(key, value) })
            }
        }
    }

    fn query(&mut self, clients: &Clients) -> StoreQuery {
        let key = key_name(self.random.below(clients.keys));
        match self.random.below(8) {
            0 => StoreQuery::Holder(lock_name(self.random.below(clients.locks))),
            1 => StoreQuery::Lease(self.lease.as_ref().map_or(5, |holding| holding.lease)),
            2 => {
                let revision = self.revision.saturating_sub(self.random.below(60));
                StoreQuery::Range(RangeQuery {
                    past: ReadAt::At(revision),
                    ..RangeQuery::of(KeyRange::all())
                })
            }
            3 => StoreQuery::Range(RangeQuery::of(KeyRange::all())),
            4 => StoreQuery::Status,
            5 => StoreQuery::Leases,
            _ => StoreQuery::Range(RangeQuery::one(key)),
        }
    }

    fn stamp(&mut self, session: SessionId) -> SessionStamp {
        let sequence = self.sequence;
        self.sequence += 1;
        // The client may lag in acknowledging the answers that it has received.
        let answered_below = sequence.saturating_sub(self.random.below(4));
        SessionStamp { session, sequence, answered_below }
    }

    fn begin_watch(&mut self, from: Revision) {
        let keys = match self.random.below(4) {
            0 => KeyRange::One(key_name(self.random.below(4))),
            drawn => KeyRange::prefix(PREFIXES[drawn as usize - 1].into()),
        };
        let places = self.chance(2);
        self.watch = Some(Watching { id: None, keys, from, checks: false, places });
    }

    /// Handles an answer. After a timeout, the outcome is unknown.
    fn handle_answer(&mut self, intent: Intent, answer: Result<replica::MemberAnswer, ReplicaError>) {
        match (intent, answer) {
            (Intent::Session, Ok(replica::MemberAnswer::Session(session))) => {
                (self.session, self.sequence) = (Some(session), 0);
            }
            (Intent::Command(_, command, node), Ok(replica::MemberAnswer::Result { result, .. })) => {
                if let Ok(answer) = StoreAnswer::from_bytes(result, VERSION) {
                    self.handle_result(&command, node, &answer);
                }
            }
            (Intent::Command(Some(stamp), ..), Err(ReplicaError::SessionExpired)) => {
                // The answer may be about an earlier session; then the current one stays.
                self.session.take_if(|session| *session == stamp.session);
            }
            // Usually the client retries to learn the outcome; sometimes it gives up.
            (Intent::Command(Some(stamp), command, _), Err(_)) if !self.chance(6) => {
                self.again = Some((stamp, command));
            }
            // The client does not know whether the lease is attached to it. It forgets the lease and will not
            // renew it.
            (Intent::Command(_, StoreCommand::Attach { .. }, _), Err(_)) => self.lease = None,
            (Intent::Query, Ok(replica::MemberAnswer::Queried(result))) => {
                if let Ok(answer) = StoreAnswer::from_bytes(result, VERSION) {
                    self.revision = self.revision.max(answer.revision);
                }
            }
            _ => {}
        }
    }

    fn handle_result(&mut self, command: &StoreCommand, node: NodeId, answer: &StoreAnswer) {
        self.revision = self.revision.max(answer.revision);
        match (command, &answer.reply) {
            (_, CommandOutcome::Granted { lease, attachment }) => {
                let (lease, attachment) = (*lease, *attachment);
                self.lease = Some(Holding { lease, attachment, home: node, queued: Vec::new() });
                self.idle_until = Instant::ZERO;
            }
            (StoreCommand::Attach { .. }, CommandOutcome::Attached { attachment }) => {
                if let Some(holding) = &mut self.lease {
                    (holding.attachment, holding.home) = (*attachment, node);
                }
            }
            (
                StoreCommand::Revoke { .. }
                | StoreCommand::Attach { .. }
                | StoreCommand::Acquire { .. }
                | StoreCommand::AcquireFor { .. }
                | StoreCommand::Put(_),
                CommandOutcome::Revoked { .. } | CommandOutcome::Refused(StoreRefusal::LeaseNotFound),
            ) => self.lease = None,
            _ => {}
        }
    }

    /// Handles the answer to a watch. Returns whether the client continues at once.
    fn handle_watch_answer(&mut self, answer: &Result<replica::MemberAnswer, ReplicaError>) -> bool {
        let decoded = store_answer(answer);
        let restarts = self.chance(40);
        let Some(watching) = &mut self.watch else { return false };
        watching.id = None;
        match decoded.map(|answer| (answer.revision, answer.reply)) {
            Some((_, CommandOutcome::Events { next, .. })) => {
                (watching.from, watching.checks) = (next, false);
                if restarts {
                    // Start again from somewhere in the past, which may be compacted.
                    let from = next.saturating_sub(self.random.below(200)).max(1);
                    self.begin_watch(from);
                }
                true
            }
            Some((_, CommandOutcome::Refused(StoreRefusal::Compacted { revision }))) => {
                (watching.from, watching.checks) = (revision, false);
                true
            }
            Some((_, CommandOutcome::Refused(StoreRefusal::Malformed))) => {
                // A member of the first release refuses watches without `places`.
                watching.places = true;
                true
            }
            _ => {
                watching.checks = !watching.checks && watching.from > 0;
                false
            }
        }
    }
}

/// Returns the store's answer to a query, if there is one.
fn store_answer(answer: &Result<replica::MemberAnswer, ReplicaError>) -> Option<StoreAnswer> {
    match answer {
        Ok(replica::MemberAnswer::Queried(result)) => StoreAnswer::from_bytes(result.clone(), VERSION).ok(),
        _ => None,
    }
}

fn request(
    stamp: Option<SessionStamp>,
    command: StoreCommand,
    node: NodeId,
    deadline: Instant,
    clients: &Clients,
) -> (ReplicaRequest, Intent) {
    // A client that queues for a lock waits longer.
    let longer = matches!(command, StoreCommand::Acquire { .. } | StoreCommand::AcquireFor { .. });
    let deadline = if longer { deadline + clients.timeout } else { deadline };
    let request = ReplicaRequest::Command { session: stamp, command: command.to_bytes(), deadline };
    (request, Intent::Command(stamp, command, node))
}
