//! A member's connections: outgoing ones to peers, incoming ones from peers and clients, and those that are
//! not authenticated yet.
//!
//! All of it runs on the member's thread.

mod trust;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::PeerLink;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::frame::{self, Frame};
use coterie_core::base::wire::{Encode, Malformed, PROTOCOL_MIN};
use coterie_core::raft::Membership;
use coterie_core::replica::{ConnectionEnd, ReplicaMessage};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use self::trust::MemberTrust;
use super::Config;
use super::clients::ServedConnection;
use super::config::Credentials;
use super::inbox::MemberInput;
use super::log::{LogLevel, MemberLog};
use super::open_files::{ConnectionRoom, room_for};
use super::shared::MemberShared;
use crate::rpc::{
    ADDRESS_BOOK, Agreement, ConnectionParty, Counters, DirectoryListener, FrameReader, HANDSHAKE_TIMEOUT,
    HANDSHAKES_MAX, HandshakeError, HandshakeRefusal, Hello, INITIAL_QUOTA, KnownMember, MESSAGE,
    MarkedDescriptor, NetworkStream, OutgoingBytes, PEER_PAYLOAD_MAX, PING, PING_EVERY, PresentedCertificate,
    Priority, Protection, Receiving, SILENCE_MAX, Secret, SecretTls, Sending, Tls, UntilEnd, accept, dial_in,
    in_time, ping, prepare,
};
use crate::system::ExitWatch;
use crate::system::sockets::{RawSocket, reset_on_close};

/// All connections of a member.
pub(super) struct MemberNetwork {
    pub(super) log: MemberLog,
    trust: MemberTrust,
    own: RefCell<Hello>,
    config: Config,
    /// For each member, the protocol version from the latest handshake, and the time when that version last changed.
    versions: RefCell<BTreeMap<NodeId, (u16, Instant)>>,
    /// The oldest protocol version that a peer may speak. It rises with the log's semantics version.
    pub(super) version_min: Cell<u16>,
    /// The cluster's identity, or 0 if this member has never learned it.
    pub(super) identity: Cell<u64>,
    secret: Option<Secret>,
    tls: Option<Tls>,
    secret_tls: Option<SecretTls>,
    shared: Arc<MemberShared>,
    /// The known members with their names and addresses, by id. This member is always among them.
    address_book: RefCell<BTreeMap<NodeId, KnownMember>>,
    /// The membership according to the log.
    members: RefCell<Arc<Membership>>,
    /// The peers that this member dials, by name.
    peers: RefCell<BTreeMap<String, Rc<DialledPeer>>>,
    by_id: RefCell<BTreeMap<NodeId, Rc<DialledPeer>>>,
    /// For each peer, the signal that ends its latest incoming connection.
    incoming: RefCell<BTreeMap<NodeId, Rc<Notify>>>,
    /// The peers whose latest incoming connection has ended as it does when their process exits.
    hung_up: RefCell<BTreeSet<NodeId>>,
    handshakes: Cell<usize>,
    /// The connected clients, numbered in the order of their arrival.
    pub(super) clients: RefCell<BTreeMap<u64, Arc<ServedConnection>>>,
    /// How many of `clients` are [auxiliary](Hello::is_auxiliary).
    auxiliaries: Cell<usize>,
    /// The sockets that this member has accepted.
    sockets: Rc<RefCell<BTreeSet<RawSocket>>>,
    random: RefCell<Random>,
    /// This member's initial quota: the one in force at the start of its log.
    initial_quota: Cell<u64>,
}

/// A peer to which this member keeps a connection. It is dialled again when the connection ends.
#[derive(Default)]
struct DialledPeer {
    name: String,
    address: RefCell<String>,
    id: Cell<Option<NodeId>>,
    out: OutgoingBytes,
    up: Cell<bool>,
    /// Why the last attempt to connect has failed.
    trouble: RefCell<Option<PeerTrouble>>,
    /// Whether the last attempt to connect failed because the two members' settings are incompatible.
    refuses: Cell<bool>,
    /// The version that was agreed on for this connection.
    version: Cell<u16>,
    /// Whether a test has cut the peer off: messages in both directions are dropped silently.
    cut: Cell<bool>,
    /// Interrupts the pause before the next attempt to dial, or closes the connection if the peer has restarted.
    redial: Notify,
    task: Cell<Option<AbortHandle>>,
}

/// Why a member cannot connect to a peer.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PeerTrouble {
    pub(super) why: String,
    /// Whether one of the two has refused the other.
    pub(super) is_refusal: bool,
}

impl DialledPeer {
    /// Queues a frame in the version of the current connection. Returns false if the queue is full or closed.
    fn send(&self, priority: Priority, kind: u8, payload: &impl Encode) -> bool {
        let version = self.version.get();
        self.out.push(priority, |out| frame::write_in(version, kind, 0, out, |out| payload.encode(out)))
    }
}

/// A connection whose handshake is complete.
pub(super) struct AgreedConnection {
    /// Declared first, so that it is dropped first. The socket must be unregistered before its descriptor is
    /// closed, because another socket may then reuse the descriptor.
    _socket: KnownSocket,
    receiving: Receiving,
    sending: Sending,
    pub(super) agreement: Agreement,
    /// The certificate of the other end; `None` without TLS.
    pub(super) certificate: Option<PresentedCertificate>,
    /// Whether the connection uses TLS and the other end was authenticated only by a secret.
    is_secret_tls: bool,
    exit: ExitWatch,
}

impl AgreedConnection {
    fn new(socket: KnownSocket, stream: NetworkStream, agreement: Agreement) -> Self {
        let certificate = stream.certificate();
        let is_secret_tls = matches!(stream, NetworkStream::SecretTls(_));
        let exit = stream.tcp().map_or_default(ExitWatch::new);
        let (receiving, sending) = stream.split();
        Self { _socket: socket, receiving, sending, agreement, certificate, is_secret_tls, exit }
    }
}

/// The greatest number of bytes that wait to be sent to a peer. Messages beyond it are dropped, and Raft
/// sends them again.
const PEER_BYTES_MAX: usize = 64 << 20;
/// The auxiliary connections that remain for operators' tools when each client has a lifeline.
const TOOLS_RESERVE: usize = 32;
/// The initial back-off before an unresponsive peer is dialled again. `PAUSE_MAX` is the longest back-off.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// A guard that keeps a socket registered in `sockets` until the guard is dropped.
struct KnownSocket {
    sockets: Rc<RefCell<BTreeSet<RawSocket>>>,
    descriptor: RawSocket,
    _mark: MarkedDescriptor,
}

impl KnownSocket {
    fn new(sockets: Rc<RefCell<BTreeSet<RawSocket>>>, stream: &NetworkStream) -> Self {
        let descriptor = stream.raw_socket();
        sockets.borrow_mut().insert(descriptor);
        Self { sockets, descriptor, _mark: MarkedDescriptor::of(stream) }
    }
}

impl Drop for KnownSocket {
    fn drop(&mut self) {
        self.sockets.borrow_mut().remove(&self.descriptor);
    }
}

/// Formats the address from which a connection has come. One through a Unix socket has none.
fn describe_source(address: Option<impl ToString>) -> String {
    address.map_or_else(|| "the directory's socket".to_owned(), |address| address.to_string())
}

/// Formats a refusal for the member's log. Omits the advice that is meant for clients, and formats ids the
/// way `coterie status` does.
fn for_operators(refusal: &HandshakeRefusal) -> String {
    match refusal {
        HandshakeRefusal::Secret => "the secret differs; give all members the same one".to_owned(),
        HandshakeRefusal::NameTaken { name, id } => {
            format!("another member, with id {:016x}, has the name {name} already", id.0)
        }
        _ => refusal.to_string(),
    }
}

impl MemberNetwork {
    pub(super) fn new(
        own: Hello,
        config: &Config,
        Credentials { secret, tls, secret_tls }: Credentials,
        shared: Arc<MemberShared>,
        random: Random,
    ) -> Rc<Self> {
        let address_book = own.members.iter().map(|known| (known.id, known.clone())).collect();
        Rc::new(Self {
            log: MemberLog::new(own.name.clone()),
            trust: MemberTrust::default(),
            own: RefCell::new(own),
            config: config.clone(),
            versions: RefCell::default(),
            version_min: Cell::new(PROTOCOL_MIN),
            identity: Cell::new(0),
            secret,
            tls,
            secret_tls,
            shared,
            address_book: RefCell::new(address_book),
            members: RefCell::default(),
            peers: RefCell::default(),
            by_id: RefCell::default(),
            incoming: RefCell::default(),
            hung_up: RefCell::default(),
            handshakes: Cell::new(0),
            clients: RefCell::default(),
            auxiliaries: Cell::new(0),
            sockets: Rc::default(),
            random: RefCell::new(random),
            initial_quota: Cell::default(),
        })
    }

    /// Passes an input to the driver.
    pub(super) fn report(&self, input: MemberInput) {
        self.shared.inbox.push(input);
    }

    /// Sends a message to a peer. The message is dropped if the peer is not connected, and Raft sends it
    /// again.
    pub(super) fn send(&self, to: NodeId, priority: Priority, message: &ReplicaMessage) {
        let by_id = self.by_id.borrow();
        let Some(peer) = by_id.get(&to).filter(|peer| peer.up.get() && !peer.cut.get()) else { return };
        if !peer.send(priority, MESSAGE, message) {
            Counters::count(&self.shared.counters.dropped);
        }
    }

    /// Returns whether this member has a connection to a peer.
    pub(super) fn is_connected(&self, peer: NodeId) -> bool {
        self.by_id.borrow().get(&peer).is_some_and(|peer| peer.up.get())
    }

    /// Returns the newest version that this member and all the given members can read. A member that has not
    /// connected since this member started is assumed to know only the oldest version that may connect.
    pub(super) fn version_of_all(&self, members: impl IntoIterator<Item = NodeId>) -> u16 {
        let own = self.own.borrow().id;
        let versions = self.versions.borrow();
        let others = members.into_iter().filter(|id| *id != own);
        let spoken = others.map(|id| versions.get(&id).map_or(PROTOCOL_MIN, |(version, _)| *version));
        spoken.fold(self.config.format_version, u16::min)
    }

    /// Records the version that was agreed on with a member.
    fn note_version(&self, Agreement { hello, version, .. }: &Agreement) {
        let mut versions = self.versions.borrow_mut();
        if versions.get(&hello.id).is_none_or(|(before, _)| before != version) {
            versions.insert(hello.id, (*version, super::clock::now()));
            let peer = &hello.name;
            let own = self.config.format_version;
            if *version < own {
                let text = format!("{peer} uses format {version}, and this member format {own}");
                self.log.write(LogLevel::Info, text);
            }
        }
    }

    /// Returns a member's protocol version and the time when the version last changed. Also returns the
    /// latest error from dialling that member.
    pub(super) fn state_of(&self, id: NodeId) -> (Option<(u16, Instant)>, Option<PeerTrouble>) {
        let peer = self.find(id).and_then(|known| self.peers.borrow().get(&known.name).cloned());
        (self.versions.borrow().get(&id).copied(), peer.and_then(|peer| peer.trouble.borrow().clone()))
    }

    /// If a peer refuses this member, returns a message with the peer's name and the reason.
    pub(super) fn refusal(&self) -> Option<String> {
        let peers = self.peers.borrow();
        let peer = peers.values().find(|peer| peer.refuses.get())?;
        Some(format!("cannot connect to {}: {}", peer.name, peer.trouble.borrow().as_ref()?.why))
    }

    /// Returns the peers to which this member has a connection.
    pub(super) fn connected(&self) -> Vec<NodeId> {
        let by_id = self.by_id.borrow();
        by_id.iter().filter(|(_, peer)| peer.up.get()).map(|(id, _)| *id).collect()
    }

    /// Returns all known members.
    pub(super) fn known(&self) -> Vec<KnownMember> {
        self.address_book.borrow().values().cloned().collect()
    }

    /// Returns the name and the address of a member, if they are known.
    pub(super) fn find(&self, id: NodeId) -> Option<KnownMember> {
        self.address_book.borrow().get(&id).cloned()
    }

    /// For tests: drops all messages to and from a peer silently.
    pub(super) fn cut(&self, name: &str) {
        if let Some(peer) = self.peers.borrow().get(name) {
            peer.cut.set(true);
        }
    }

    /// For tests: stops dropping messages, for all peers.
    pub(super) fn heal(&self) {
        self.peers.borrow().values().for_each(|peer| peer.cut.set(false));
    }

    fn is_cut(&self, id: NodeId) -> bool {
        self.by_id.borrow().get(&id).is_some_and(|peer| peer.cut.get())
    }

    /// Records the membership from the log, and connects to the members.
    pub(super) fn set_members(self: &Rc<Self>, members: &Arc<Membership>) {
        self.own.borrow_mut().formed = true;
        let before = self.members.replace(Arc::clone(members));
        self.trust.removed.borrow_mut().extend(before.each().filter(|id| !members.contains(*id)));
        self.trust.changed.notify_waiters();
        self.dial_members();
    }

    /// Adds members to the address book, or updates them. Returns whether a name or an address was new.
    pub(super) fn learn(self: &Rc<Self>, announced: impl IntoIterator<Item = KnownMember>) -> bool {
        let mut news = false;
        for known in announced {
            let own = known.id == self.own.borrow().id;
            let before = self.find(known.id);
            // Peers also pass on outdated entries, so an entry replaces the known one only if it comes from a later
            // start of that member.
            let newer = before.as_ref().is_none_or(|before| before.life < known.life);
            // This member knows its own address better than any peer.
            if newer && !own && !known.address.is_empty() {
                // Do not return true if only the start count (`life`) has changed. Each reported change makes the
                // driver wait for a disk sync.
                news |= before.is_none_or(|it| it.address != known.address || it.name != known.name);
                if let Some(peer) = self.by_id.borrow().get(&known.id) {
                    peer.redial.notify_one();
                }
                self.address_book.borrow_mut().insert(known.id, known);
            }
        }
        let members = self.known();
        if news {
            // Send the address book only when it changes, so that the gossip ends once all members agree.
            for peer in self.peers.borrow().values().filter(|peer| peer.up.get()) {
                peer.send(Priority::Urgent, ADDRESS_BOOK, &members);
            }
            self.dial_members();
        }
        self.own.borrow_mut().members = members;
        news
    }

    /// Returns whether a peer has started again since it sent this hello.
    fn has_restarted(&self, hello: &Hello) -> bool {
        let then = hello.members.iter().find(|known| known.id == hello.id);
        then.zip(self.find(hello.id)).is_some_and(|(then, now)| then.life < now.life)
    }

    /// Dials each member in the log whose address is known, and disconnects from peers that are not members.
    fn dial_members(self: &Rc<Self>) {
        let members = Arc::clone(&self.members.borrow());
        // Until the cluster is formed, keep dialling the peers in the settings.
        if members.is_empty() {
            return;
        }
        let wanted: Vec<KnownMember> = members.each().filter_map(|id| self.find(id)).collect();
        let names: BTreeSet<&str> = wanted.iter().map(|known| known.name.as_str()).collect();
        let is_member = members.contains(self.own.borrow().id);
        self.peers.borrow_mut().retain(|name, peer| {
            // A member that was removed from the cluster keeps its last known peers, because it receives no
            // more changes of the membership.
            let keep = !is_member || names.contains(name.as_str());
            if !keep && let Some(task) = peer.task.take() {
                task.abort();
            }
            keep
        });
        for known in wanted {
            self.dial(&known.name, &known.address, Some(known.id));
        }
        let peers = self.peers.borrow();
        // Rebuild the whole map, so that it no longer contains the ids of removed or replaced members.
        let known = peers.values().filter_map(|peer| Some((peer.id.get()?, Rc::clone(peer))));
        *self.by_id.borrow_mut() = known.collect();
    }

    /// Starts dialling a peer, and redials whenever the connection ends.
    pub(super) fn dial(self: &Rc<Self>, name: &str, address: &str, id: Option<NodeId>) {
        if name == self.own.borrow().name {
            return;
        }
        if let Some(peer) = self.peers.borrow().get(name) {
            if *peer.address.borrow() != address {
                address.clone_into(&mut peer.address.borrow_mut());
                // Wake the dialling task, which may be backing off after a failed attempt at the old address.
                peer.redial.notify_one();
            }
            // Do not overwrite the id that a connected peer gave in its handshake. While this member is
            // catching up, its log may still list an earlier member with the same name.
            if let Some(id) = id.filter(|_| !peer.up.get()) {
                peer.id.set(Some(id));
            }
            return;
        }
        let peer = Rc::new(DialledPeer {
            name: name.to_owned(),
            address: RefCell::new(address.to_owned()),
            id: Cell::new(id),
            out: OutgoingBytes::new(PEER_BYTES_MAX),
            ..DialledPeer::default()
        });
        self.peers.borrow_mut().insert(name.to_owned(), Rc::clone(&peer));
        let task = tokio::task::spawn_local(Rc::clone(self).keep_dialling(Rc::clone(&peer)));
        peer.task.set(Some(task.abort_handle()));
    }

    async fn keep_dialling(self: Rc<Self>, peer: Rc<DialledPeer>) {
        let mut pause = PAUSE_MIN;
        let mut refused = false;
        let mut is_given = false;
        // The address and the peer's `Hello` from the last connection, unless that connection went through a proxy.
        let mut direct: Option<(String, Hello)> = None;
        loop {
            // Alternate between the peer's address in the address book and the one in the settings. The
            // address book is out of date if all members changed their addresses while the cluster was down.
            let given = self.config.peers.get(&peer.name).filter(|_| is_given).cloned();
            let address = given.unwrap_or_else(|| peer.address.borrow().clone());
            is_given = !is_given;
            let outcome = self.introduce(&address).await;
            peer.refuses.set(outcome.as_ref().is_err_and(HandshakeError::is_permanent));
            let is_refusal = peer.refuses.get() || matches!(outcome, Err(HandshakeError::ByPeer(_)));
            let note = |level, why: &str| {
                self.note_trouble(&peer, level, &address, PeerTrouble { why: why.to_owned(), is_refusal });
            };
            match outcome {
                Ok(connection) if connection.agreement.hello.name == peer.name => {
                    pause = PAUSE_MIN;
                    refused = false;
                    is_given = false;
                    let Agreement { terms, hello, .. } = &connection.agreement;
                    direct = terms.is_direct.then(|| (address, hello.clone()));
                    peer.trouble.take();
                    self.send_to_peer(&peer, connection).await;
                    if peer.out.is_closed() {
                        return; // this member is shutting down
                    }
                }
                Ok(AgreedConnection { agreement, .. }) => {
                    note(LogLevel::Warning, &format!("the member {:?} answers there", agreement.hello.name));
                }
                Err(HandshakeError::Network(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    // `PeerLink::Refused` means that the peer's process has ended. A refusal alone does not prove
                    // that, because it may come from a proxy or a firewall. Both `Refused` and `Down` let the other
                    // members elect a leader without waiting for a timeout.
                    let ended = direct.take_if(|(at, hello)| {
                        *at == address
                            && self.hung_up.borrow().contains(&hello.id)
                            && !self.has_restarted(hello)
                    });
                    if let Some((_, hello)) = ended {
                        self.report(MemberInput::Link(hello.id, PeerLink::Refused));
                    } else if let Some(id) = peer.id.get().filter(|_| !refused) {
                        self.report(MemberInput::Link(id, PeerLink::Down));
                    }
                    refused = true;
                    note(LogLevel::Info, "nothing listens there");
                }
                // Not worth a warning: either the peer comes back, or a later attempt reports that it is down.
                Err(HandshakeError::ByPeer(HandshakeRefusal::Stopping)) => {}
                Err(HandshakeError::ByPeer(refusal)) => {
                    note(LogLevel::Warning, &format!("it refuses: {}", for_operators(&refusal)));
                    self.report(MemberInput::Refused(refusal));
                }
                Err(HandshakeError::Here(why)) => {
                    note(
                        LogLevel::Info,
                        &format!("this end refused the connection: {}", for_operators(&why)),
                    );
                }
                Err(error) => note(LogLevel::Info, &error.to_string()),
            }
            // Wait for a random 50 to 150 % of `pause`, so that members do not dial in lockstep.
            let drawn = self.random.borrow_mut().below(pause.as_nanos() as u64);
            let wait = pause / 2 + Duration::from_nanos(drawn);
            let _ = timeout(wait, peer.redial.notified()).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Records why dialling a peer failed. Also logs the reason, unless the previous attempt failed for the
    /// same reason.
    fn note_trouble(&self, peer: &DialledPeer, level: LogLevel, address: &str, trouble: PeerTrouble) {
        if peer.trouble.borrow().as_ref() != Some(&trouble) {
            self.log.once(level, format!("cannot connect to {} ({address}): {}", peer.name, trouble.why));
        }
        peer.trouble.replace(Some(trouble));
    }

    /// Connects to a peer's address and completes the handshake.
    pub(super) async fn introduce(&self, address: &str) -> Result<AgreedConnection, HandshakeError> {
        // Reload changed certificates here, so that the outcome is logged. `Tls` would reload them silently.
        self.reload_credentials();
        let by_secret = self.secret_tls.as_ref().map(|it| (Protection::Secret(&it.secret), it.is_required));
        let fallback = by_secret.map(|(protection, _)| protection);
        let (first, fallback) = match (by_secret, &self.tls) {
            (Some((protection, true)), _) => (protection, None),
            (_, Some(tls)) => (Protection::Certificates(tls, self.secret.as_ref()), fallback),
            (_, None) => (Protection::Plain(self.secret.as_ref()), fallback),
        };
        let dialling = first.dial_or(fallback, |protection, secret| async move {
            let mut stream = in_time(HANDSHAKE_TIMEOUT, protection.connect(address)).await?;
            let socket = KnownSocket::new(Rc::default(), &stream);
            // Clone the hello, because other tasks may change it while this task waits.
            let own = self.own.borrow().clone();
            let agreement = dial_in(&mut stream, &own, self.config.format_version, secret.as_ref()).await?;
            self.note_version(&agreement);
            self.check_version(agreement.version).map_err(HandshakeError::Here)?;
            Ok(AgreedConnection::new(socket, stream, agreement))
        });
        dialling.await
    }

    /// Sends to a peer until the connection ends.
    async fn send_to_peer(&self, peer: &Rc<DialledPeer>, mut connection: AgreedConnection) {
        let agreement = connection.agreement;
        let id = agreement.hello.id;
        let version = agreement.version;
        let certificate = connection.certificate.as_ref();
        self.trust.dialled.borrow_mut().extend(certificate.map(|it| (id, it.owner.clone())));
        peer.id.set(Some(id));
        // Drop the messages queued for the previous connection, which may be encoded in another version.
        peer.out.clear();
        peer.version.set(version);
        self.send_initial_quota(peer);
        peer.up.set(true);
        self.by_id.borrow_mut().insert(id, Rc::clone(peer));
        Counters::count(&self.shared.counters.connected);
        self.log.write(LogLevel::Info, format!("connected to {}", peer.name));
        // Report `Met` before `Up`, so that the driver knows the peer before the replica sends it anything.
        self.report(MemberInput::Met(agreement.clone()));
        self.report(MemberInput::Link(id, PeerLink::Up));
        tokio::select! {
            _ = peer.out.run(&mut connection.sending, version, &self.shared.counters) => {}
            // The peer sends nothing on this connection, so this read returns only when the connection ends.
            // It needs no timeout, because TCP detects a lost peer when outgoing data goes unacknowledged.
            _ = connection.receiving.read_u8() => {}
            () = self.await_restart(peer, &agreement.hello) => {}
            () = self.keep_pinging(&peer.out, version) => {}
            () = self.dismissal(certificate, || false) => {}
        }
        peer.up.set(false);
        if !peer.out.is_closed() {
            self.log.write(LogLevel::Info, format!("lost the connection to {}", peer.name));
        }
        self.report(MemberInput::Link(id, PeerLink::Down));
    }

    /// Waits until a connected peer is known to have restarted. Its old process might be paused rather than
    /// dead, in which case the connection to that process would not close by itself.
    async fn await_restart(&self, peer: &DialledPeer, hello: &Hello) {
        loop {
            peer.redial.notified().await;
            if self.has_restarted(hello) {
                return;
            }
        }
    }

    /// Sends a ping at regular intervals, so that the peer does not consider the connection dead.
    async fn keep_pinging(&self, out: &OutgoingBytes, version: u16) {
        let mut ticks = interval(PING_EVERY);
        // If this thread was paused, send one ping rather than one for each missed tick.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            out.push(Priority::Urgent, |out| ping(version, Some(self.config.grace.unwrap_or_default()), out));
        }
    }

    /// Sets this member's initial quota, and sends it to the peers now and at the start of each later connection.
    pub(super) fn share_initial_quota(&self, bytes: u64) {
        self.initial_quota.set(bytes);
        for peer in self.peers.borrow().values().filter(|peer| peer.up.get()) {
            self.send_initial_quota(peer);
        }
    }

    fn send_initial_quota(&self, peer: &DialledPeer) {
        peer.send(Priority::Urgent, INITIAL_QUOTA, &self.initial_quota.get());
    }

    /// Accepts connections, and serves each in a task of its own.
    pub(super) async fn listen(self: Rc<Self>, listener: TcpListener) {
        let at_port = async {
            loop {
                let accepted = listener.accept().await;
                self.admit(accepted.map(|(stream, from)| (NetworkStream::Plain(stream), Some(from)))).await;
            }
        };
        tokio::join!(self.listen_in_directory(), at_port);
    }

    /// Accepts the connections from other containers, if this is the member of a `local:` directory.
    async fn listen_in_directory(self: &Rc<Self>) {
        // The socket must not be a way around the protection of the port.
        let needs_tls = self.tls.is_some() || self.secret_tls.as_ref().is_some_and(|tls| tls.is_required);
        if self.secret.is_none() || needs_tls {
            return;
        }
        match DirectoryListener::open(&self.config.data_dir) {
            Ok(Some(mut listener)) => loop {
                self.admit(listener.accept().await.map(|stream| (NetworkStream::Unix(stream), None))).await;
            },
            Ok(None) => {}
            Err(error) => self.log.once(LogLevel::Warning, format!("cannot serve other containers: {error}")),
        }
    }

    async fn admit(self: &Rc<Self>, accepted: io::Result<(NetworkStream, Option<SocketAddr>)>) {
        // Anybody can begin a handshake, so both the number of handshakes and their duration are limited.
        let is_full = |stream: &NetworkStream| {
            self.handshakes.get() >= HANDSHAKES_MAX || room_for(stream) == ConnectionRoom::Nobody
        };
        match accepted {
            Ok((stream, _)) if is_full(&stream) => Counters::count(&self.shared.counters.too_many),
            Ok((stream, from)) => {
                Counters::count(&self.shared.counters.accepted);
                tokio::task::spawn_local(Rc::clone(self).serve(stream, from));
            }
            // For example, the process has no free descriptors. The open connections are not affected.
            Err(error) => {
                self.log.once(LogLevel::Warning, format!("cannot accept connections: {error}"));
                // The connection still waits in the backlog, so without a pause this would be a busy loop.
                sleep(Duration::from_millis(50)).await;
            }
        }
    }

    async fn serve(self: Rc<Self>, stream: NetworkStream, from: Option<SocketAddr>) {
        self.handshakes.update(|count| count + 1);
        let outcome = self.shake_hands(stream).await;
        self.handshakes.update(|count| count - 1);
        match outcome {
            Ok(connection) => match connection.agreement.hello.party {
                ConnectionParty::Peer => self.receive_from_peer(connection).await,
                ConnectionParty::Client => self.serve_client(connection, from).await,
            },
            Err(error) => self.note_refusal(&error, from),
        }
    }

    /// Counts and logs an incoming connection whose handshake has failed.
    fn note_refusal(&self, error: &HandshakeError, from: Option<SocketAddr>) {
        use HandshakeError::{
            ByPeer, Encrypted, Garbage, Here, Network, NoCertificate, OtherIdentity, TooSlow,
        };
        use HandshakeRefusal::{Full, NameTaken, NoMember, OtherCluster, Secret, Stopping, Version};
        let counters = &self.shared.counters;
        let (counter, level) = match error {
            // Any program that finds the port can cause `TooSlow` or `Garbage`. Other errors suggest a wrong setting.
            TooSlow => (&counters.too_slow, LogLevel::Info),
            Garbage(_) => (&counters.garbage, LogLevel::Info),
            Encrypted | NoCertificate => (&counters.garbage, LogLevel::Warning),
            Here(OtherCluster) | OtherIdentity => (&counters.other_clusters, LogLevel::Warning),
            Here(Version { .. }) => (&counters.other_versions, LogLevel::Warning),
            Here(NameTaken { .. }) => (&counters.names_taken, LogLevel::Warning),
            Here(Full) => (&counters.too_many, LogLevel::Warning),
            Here(Stopping) => return Counters::count(&counters.too_many),
            // An early disconnect is normal for port probes, and for clients that have chosen another member.
            Network(error) if error.kind() != io::ErrorKind::InvalidData => {
                return Counters::count(&counters.half_open);
            }
            // The remaining network errors mean that the other end has no certificate from this cluster's authority.
            Here(Secret | NoMember) | ByPeer(_) | Network(_) => (&counters.strangers, LogLevel::Warning),
        };
        Counters::count(counter);
        let why = match error {
            Here(Secret) => "its secret is not that of the cluster".to_owned(),
            Here(refusal) => for_operators(refusal),
            Network(_) => format!("TLS has failed: {error}"),
            _ => error.to_string(),
        };
        // Omit the port, which changes with each attempt, so that `once` can recognize a repeated message.
        let from = describe_source(from.map(|from| from.ip()));
        self.log.once(level, format!("refused a connection from {from}, because {why}"));
    }

    async fn shake_hands(&self, stream: NetworkStream) -> Result<AgreedConnection, HandshakeError> {
        let socket = KnownSocket::new(Rc::clone(&self.sockets), &stream);
        let room = room_for(&stream);
        stream.tcp().map_or(Ok(()), prepare)?;
        // Reload changed credentials here, as `introduce` does, so that the outcome is logged.
        self.reload_credentials();
        let encrypting = async {
            let NetworkStream::Plain(stream) = stream else { return Ok(stream) };
            match (&self.secret_tls, &self.tls) {
                (Some(secret_tls), tls) => secret_tls.accept(stream, tls.as_ref()).await,
                (None, Some(tls)) => tls.accept(stream).await,
                (None, None) => Ok(NetworkStream::Plain(stream)),
            }
        };
        let mut stream = in_time(HANDSHAKE_TIMEOUT, encrypting).await?;
        // Rebind `socket` so that it is dropped before the stream. The registration must end before the descriptor is
        // closed and possibly reused for another socket.
        let socket = socket;
        let own = self.own.borrow().clone();
        let secret = match (&stream, &self.secret_tls) {
            (NetworkStream::SecretTls(_), Some(secret_tls)) => Some(&secret_tls.secret),
            _ => self.secret.as_ref(),
        };
        let may_be_member = self.may_be_peer(stream.certificate().as_ref());
        let check = |hello: &Hello, version| match hello.party {
            ConnectionParty::Peer if !may_be_member => Some(HandshakeRefusal::NoMember),
            _ => self.refusal_for(hello, version, room),
        };
        let accepting =
            accept(&mut stream, (&own, self.identity.get()), self.config.format_version, secret, check);
        let agreement = in_time(HANDSHAKE_TIMEOUT, accepting).await?;
        Ok(AgreedConnection::new(socket, stream, agreement))
    }

    /// Refuses a peer whose version is so old that it would execute commands differently.
    fn check_version(&self, version: u16) -> Result<(), HandshakeRefusal> {
        let min = self.version_min.get();
        let max = self.config.format_version;
        if version < min { Err(HandshakeRefusal::Version { min, max }) } else { Ok(()) }
    }

    /// Returns the reason to refuse an authenticated connection, or `None` to accept it.
    fn refusal_for(&self, hello: &Hello, version: u16, room: ConnectionRoom) -> Option<HandshakeRefusal> {
        if self.shared.stopping.load(SeqCst) {
            return Some(HandshakeRefusal::Stopping);
        }
        if hello.party == ConnectionParty::Client {
            let is_at_limit = if hello.is_auxiliary() {
                self.auxiliaries.get() >= self.config.clients_max.saturating_add(TOOLS_RESERVE)
            } else {
                self.client_count() >= self.config.clients_max
            };
            let is_full = is_at_limit || room != ConnectionRoom::Anybody;
            return is_full.then_some(HandshakeRefusal::Full);
        }
        let members = self.members.borrow();
        let address_book = self.address_book.borrow();
        if self.config.joins && members.is_empty() && !self.shared.admits_peers.load(SeqCst) {
            // Refuse with `Stopping`, because the peer then dials again without logging a warning.
            return Some(HandshakeRefusal::Stopping);
        }
        // A member that has lost its data comes back with its old name and a new id. It has forgotten its votes and
        // its log, and must not take the place of the old member.
        let is_namesake =
            |it: &&KnownMember| it.name == hello.name && it.id != hello.id && members.contains(it.id);
        // Skip the name check if the membership does not include this member, because it is then out of date.
        let namesake =
            address_book.values().find(is_namesake).filter(|_| members.contains(self.own.borrow().id));
        let name_taken = namesake.map(|it| HandshakeRefusal::NameTaken { name: it.name.clone(), id: it.id });
        self.check_version(version).err().or(name_taken)
    }

    /// Receives the messages of a peer until its connection ends.
    async fn receive_from_peer(&self, mut connection: AgreedConnection) {
        let agreement = connection.agreement;
        self.note_version(&agreement);
        let Agreement { hello: Hello { id, .. }, version, terms, .. } = agreement;
        // The peer is running, so this member can dial it without a further pause.
        if let Some(peer) = self.peers.borrow().get(&agreement.hello.name).filter(|peer| !peer.up.get()) {
            peer.redial.notify_one();
        }
        self.report(MemberInput::Met(agreement));
        let mut frames = FrameReader::new(&mut connection.receiving, PEER_PAYLOAD_MAX, version);
        // Wait for data before replacing the peer's earlier connection. The peer may have dialled this address to
        // reach a different member. It then sends nothing on the new connection, and keeps using the earlier one.
        if let Err(end) = frames.fill(SILENCE_MAX, &self.shared.counters).await {
            return end.count(&self.shared.counters);
        }
        let replaced = Rc::new(Notify::new());
        // Close the peer's earlier connection, which may have died without this member noticing.
        if let Some(before) = self.incoming.borrow_mut().insert(id, Rc::clone(&replaced)) {
            before.notify_one();
        }
        self.hung_up.borrow_mut().remove(&id);
        connection.exit.begin();
        let end = tokio::select! {
            () = replaced.notified() => ConnectionEnd::Abandoned,
            () = self.dismissal_of_peer(connection.certificate.as_ref()) => ConnectionEnd::Abandoned,
            Err(end) = self.take_frames(id, frames) => {
                end.count(&self.shared.counters);
                end.kind_with(&connection.exit).await
            }
        };
        let mut latest = self.incoming.borrow_mut();
        // Report the peer as down only if no newer connection has replaced this one.
        if latest.get(&id).is_some_and(|latest| Rc::ptr_eq(latest, &replaced)) {
            latest.remove(&id);
            // This member sends nothing on the connection, so the peer's exit always closes it in order.
            if terms.is_direct && end == ConnectionEnd::Closed {
                self.hung_up.borrow_mut().insert(id);
            }
            self.report(MemberInput::Link(id, PeerLink::Down));
        }
    }

    async fn take_frames(&self, from: NodeId, mut frames: FrameReader<&mut Receiving>) -> UntilEnd {
        loop {
            while let Some(frame) = frames.take()? {
                if !self.is_cut(from) {
                    self.take_frame(from, frame)?;
                }
            }
            frames.fill(SILENCE_MAX, &self.shared.counters).await?;
            if frames.makes_progress() {
                self.acknowledge_progress(from);
            }
        }
    }

    /// Called while a large message is arriving from a peer. Tells the driver that the peer is alive, and
    /// pings the peer to show that this member is alive too.
    fn acknowledge_progress(&self, from: NodeId) {
        let by_id = self.by_id.borrow();
        let Some(peer) = by_id.get(&from).filter(|peer| !peer.cut.get()) else { return };
        // Heartbeats might not arrive for a while. They can be stuck behind the large message, or the peer
        // can be waiting for this member's reply.
        self.report(MemberInput::Heard(from));
        if peer.up.get() {
            peer.out.push(Priority::Urgent, |out| ping(peer.version.get(), None, out));
        }
    }

    /// Handles a frame from a peer.
    fn take_frame(&self, from: NodeId, frame: Frame) -> Result<(), Malformed> {
        match frame.kind {
            MESSAGE => self.report(MemberInput::Message(from, frame.decode()?)),
            ADDRESS_BOOK => self.report(MemberInput::KnownMembers(from, frame.decode()?)),
            INITIAL_QUOTA => self.report(MemberInput::InitialQuota(from, frame.decode()?)),
            PING => {
                self.report(MemberInput::Heard(from));
                // Pings that acknowledge progress have no payload.
                if let Ok(grace) = frame.decode() {
                    self.report(MemberInput::PeerGrace(from, grace));
                }
            }
            _ => return Err(frame.reader().malformed("a kind of frame that peers send")),
        }
        Ok(())
    }

    async fn serve_client(&self, mut connection: AgreedConnection, from: Option<SocketAddr>) {
        let from = describe_source(from);
        let caller = self.identify(&connection);
        let is_auxiliary = connection.agreement.hello.is_auxiliary();
        let client = format!(
            "{}{} at {from}",
            if is_auxiliary { "a lifeline or tool of " } else { "" },
            caller.described()
        );
        self.log.write(LogLevel::Debug, format!("{client} has connected"));
        let own = self.tls.as_ref().map(Tls::owner);
        let certificate = connection.certificate.as_ref();
        let is_trusted = caller.is_trusted;
        let of_peer = certificate.filter(|it| is_trusted && own.as_ref() != Some(&it.owner)).cloned();
        let served = Arc::new(ServedConnection::new(&connection.agreement, caller, of_peer, connection.exit));
        let number = self.clients.borrow().last_key_value().map_or(0, |(last, _)| last + 1);
        self.clients.borrow_mut().insert(number, Arc::clone(&served));
        self.auxiliaries.update(|count| count + usize::from(is_auxiliary));
        let halves = (&mut connection.receiving, &mut connection.sending);
        // Disconnect a client that is no longer trusted as a member. It gets its current rights when it reconnects.
        let has_lost_trust = || is_trusted && self.has_roles() && !self.is_of_a_member(certificate);
        served.serve(halves, self.dismissal(certificate, has_lost_trust), &self.shared).await;
        self.clients.borrow_mut().remove(&number);
        self.auxiliaries.update(|count| count - usize::from(is_auxiliary));
        self.log.write(LogLevel::Debug, format!("{client} has left"));
    }

    /// Returns the number of connected clients.
    pub(super) fn client_count(&self) -> usize {
        self.clients.borrow().len() - self.auxiliaries.get()
    }

    /// Closes every connection. Queued data is still sent, if there is time.
    pub(super) fn close(&self) {
        self.clients.borrow().values().for_each(|connection| connection.close());
        self.peers.borrow().values().for_each(|peer| peer.out.close());
    }

    /// Makes every accepted connection end with a TCP reset. This mimics what happens when a process is killed while
    /// its sockets have unread data. The connections that it has dialled never have any.
    pub(super) fn reset(&self) {
        self.sockets.borrow().iter().copied().for_each(reset_on_close);
    }

    /// Returns the address at which other members reach this one.
    pub(super) fn address(&self) -> String {
        self.own.borrow().address.clone()
    }
}
