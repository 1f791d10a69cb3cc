//! Members in this process, each with its own directory and sockets.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::replica::Consistency;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest, MemberResult, ReplicaError};
use coterie_core::store::{self, OperationOutcome, Put, RangeQuery, StoreCommand, StoreQuery};
use coterie_net::node::{Config, Member, MemberPart, NodeStatus, SecretSource};
use tempfile::TempDir;

/// The timeout for operations that should succeed. It is much longer than they ever take.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns unused addresses. Their ports are below the ephemeral range, so that no outgoing connection takes
/// one before a member listens on it, or while the member restarts.
pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    // Concurrent test runs start at different ports.
    let begin = u64::from(std::process::id()) * 100;
    let ports = std::iter::repeat_with(|| 20_000 + (begin + NEXT.fetch_add(1, Ordering::Relaxed)) % 10_000);
    let addresses = ports.map(|port| format!("127.0.0.1:{port}"));
    addresses.filter(|address| TcpListener::bind(address).is_ok()).take(count).collect()
}

/// Returns the names a, b, c …, each with an unused address.
pub(crate) fn free_peers(count: usize) -> BTreeMap<String, String> {
    ('a'..).map(String::from).zip(free_addresses(count)).collect()
}

/// Members with the names a, b, c …
pub(crate) struct Group {
    pub(crate) scratch: TempDir,
    pub(crate) members: BTreeMap<String, Member>,
    pub(crate) peers: BTreeMap<String, String>,
    pub(crate) change: Box<dyn Fn(&mut Config) + Send + Sync>,
}

impl Group {
    pub(crate) fn start(count: usize) -> Self {
        Self::start_with(count, |_| {})
    }

    pub(crate) fn start_with(count: usize, change: impl Fn(&mut Config) + Send + Sync + 'static) -> Self {
        let mut group = Self::prepare(count);
        group.change = Box::new(change);
        group.start_all();
        group
    }

    /// Prepares members, each with a port of its own, without starting them.
    pub(crate) fn prepare(count: usize) -> Self {
        let (scratch, peers) = (TempDir::new().expect("a directory"), free_peers(count));
        Self { scratch, members: BTreeMap::new(), peers, change: Box::new(|_| {}) }
    }

    pub(crate) fn start_all(&mut self) {
        for name in self.peers.clone().into_keys() {
            self.start_one(&name);
        }
    }

    pub(crate) fn config(&self, name: &str) -> Config {
        let mut config = Config::new(name, self.scratch.path().join(name));
        config.listen.clone_from(&self.peers[name]);
        config.peers.clone_from(&self.peers);
        config.secret = SecretSource::Bytes(b"the secret of these tests".to_vec());
        (self.change)(&mut config);
        config
    }

    pub(crate) fn start_one(&mut self, name: &str) {
        let member = Member::start(&self.config(name)).expect("a member");
        self.members.insert(name.to_owned(), member);
    }

    pub(crate) fn kill(&mut self, name: &str) {
        self.members.remove(name).expect("a member").kill();
    }

    /// Waits for a leader that a majority follows, and returns its name.
    pub(crate) fn leader(&self) -> String {
        eventually("a leader", || {
            let leading =
                self.members.iter().filter(|(_, member)| member.status().part == MemberPart::Leader);
            let (name, status) = leading
                .map(|(name, member)| (name, member.status()))
                .max_by_key(|(_, status)| status.member.term)?;
            let follows = |other: &NodeStatus| {
                other.member.leader == Some(status.member.id) && other.member.term == status.member.term
            };
            let followers = self.members.values().filter(|member| follows(&member.status())).count();
            (followers > self.peers.len() / 2).then(|| name.clone())
        })
    }

    pub(crate) fn follower(&self) -> String {
        let leader = self.leader();
        self.members.keys().find(|name| **name != leader).expect("another").clone()
    }
}

/// Waits until `poll` returns a value.
pub(crate) fn eventually<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(result) = poll() {
            return result;
        }
        assert!(start.elapsed() < TIMEOUT, "no {what} in time");
        std::thread::sleep(Duration::from_millis(2));
    }
}

pub(crate) fn ask(member: &Member, ask: MemberRequest) -> MemberResult {
    ask_within(member, TIMEOUT, ask)
}

pub(crate) fn ask_within(member: &Member, timeout: Duration, ask: MemberRequest) -> MemberResult {
    let (sender, receiver) = crossbeam_channel::unbounded();
    member.submit(timeout, ask, move |reply| {
        let _ = sender.send(reply);
    });
    receiver.recv_timeout(TIMEOUT * 2).expect("each ask is answered")
}

pub(crate) fn put_command(key: &str, value: &str) -> Bytes {
    StoreCommand::Put(Put::new(key.to_owned().into(), value.to_owned().into())).to_bytes()
}

pub(crate) fn put(member: &Member, key: &str, value: &str) -> Result<store::StoreAnswer, ReplicaError> {
    execute(member, put_command(key, value))
}

pub(crate) fn execute(member: &Member, command: Bytes) -> Result<store::StoreAnswer, ReplicaError> {
    ask(member, MemberRequest::Command { stamp: None, command }).map(result)
}

/// Returns the store's answer to a command.
pub(crate) fn result(answer: MemberAnswer) -> store::StoreAnswer {
    let MemberAnswer::Result { result, .. } = answer else { panic!("{answer:?}") };
    store::StoreAnswer::from_bytes(result, VERSION).expect("an answer")
}

pub(crate) fn get(
    member: &Member,
    key: &str,
    consistency: Consistency,
) -> Result<Option<String>, ReplicaError> {
    ask(member, get_request(key, consistency)).map(value)
}

pub(crate) fn get_request(key: &str, consistency: Consistency) -> MemberRequest {
    let query = StoreQuery::Range(RangeQuery::one(key.to_owned().into())).to_bytes();
    MemberRequest::Query { query, consistency }
}

/// Returns the value in the answer to a [`get_request`].
pub(crate) fn value(answer: MemberAnswer) -> Option<String> {
    let MemberAnswer::Queried(result) = answer else { panic!("{answer:?}") };
    match store::StoreAnswer::from_bytes(result, VERSION).expect("an answer").reply {
        store::CommandOutcome::Done(OperationOutcome::Range { entries, .. }) => {
            Some(String::from_utf8(entries.first()?.value.to_vec()).expect("text"))
        }
        other => panic!("{other:?}"),
    }
}
