//! Connects to a member: dials the endpoints in quick succession, and backs off while none answers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::VERSION;
use coterie_core::replica::asks::{CLIENTS_LIMIT, RefusalReason, ReplicaError};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::choice::{Affiliation, Candidates};
use super::probe::can_serve;
use super::{Endpoints, NetworkTask, sleep_until};
use crate::rpc::{
    self, Agreement, ConnectionParty, DialFailure, HandshakeError, HandshakeRefusal, Hello, MarkedDescriptor,
    NetworkStream, Protection, Receiving, Sending,
};
use crate::system::sockets::RawSocket;
use crate::system::{locked, now};

/// How long the client waits for an address before it dials again. The earlier attempt goes on, because the network or
/// the member may only be slow. But if packets were lost, TCP would wait longer and longer to resend them.
pub(super) const ROUND: Duration = Duration::from_secs(1);
/// The timeout of an attempt to connect, including the handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(8);
/// The delay between dialling one endpoint and dialling the next, unless an attempt fails earlier. It is longer than most
/// handshakes, so that the clients of a failed member do not each cost all other members one.
pub(super) const STAGGER: Duration = Duration::from_millis(50);
/// The same for a client's first connection, whose first address may be out of date.
const FIRST_STAGGER: Duration = Duration::from_millis(4);
/// How long the client waits for its other addresses after an answer that may be of the wrong cluster.
pub(super) const RIVALS_WAIT: Duration = Duration::from_millis(250);
/// How long a new client waits for them at most, if its requests have the time. It allows for a handshake with TLS at a
/// round trip of 400 ms.
const DISTANT_WAIT: Duration = Duration::from_secs(2);
/// The initial and the maximum back-off after all endpoints have failed.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// A warning is logged once a request has waited this long without reaching any member. If a request fails
/// sooner, its error contains the same information.
const LOGGED_AFTER: Duration = Duration::from_secs(3);

/// An established connection to a member.
pub(super) struct OpenConnection {
    pub(super) address: String,
    pub(super) agreement: Agreement,
    pub(super) socket: RawSocket,
    /// How long it took to connect.
    pub(super) handshake: Duration,
    pub(super) receiving: Receiving,
    pub(super) sending: Sending,
    /// Marks the socket's descriptor, so that a forked child closes its copy.
    _mark: MarkedDescriptor,
}

/// What a client uses a connection for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Requests,
    Lifeline,
    /// The requests of an operator's tool, such as `coterie status`.
    Tool,
}

/// A connection, or an address with the reason why none was made.
type Dialled = Result<OpenConnection, (String, HandshakeError)>;

/// How a client opens the connections for its requests.
#[derive(Clone)]
pub(super) struct MemberDialler {
    endpoints: Arc<Endpoints>,
    purpose: Purpose,
    /// Whether an attempt fails unless the member [can serve](can_serve) the client now.
    pub(super) probes: bool,
}

impl MemberDialler {
    async fn dial(&self, address: &str) -> Result<OpenConnection, HandshakeError> {
        let mut line = dial(&self.endpoints, address, self.purpose).await?;
        if self.probes && !can_serve(&mut line).await {
            return Err(HandshakeError::TooSlow);
        }
        Ok(line)
    }
}

/// Attempts to connect that are in progress. Dropping the value ends them.
#[derive(Default)]
pub(super) struct Attempts(JoinSet<Dialled>);

impl Attempts {
    /// Dials these addresses, each `stagger` after the previous one. Each failure lets one of them begin early.
    pub(super) fn start(&mut self, dialler: &MemberDialler, addresses: &[String], stagger: Duration) {
        let failure = Arc::new(Notify::new());
        for (position, address) in addresses.iter().cloned().enumerate() {
            let dialler = dialler.clone();
            let failure = Arc::clone(&failure);
            self.0.spawn(async move {
                if position > 0 {
                    let _ = tokio::time::timeout(stagger * position as u32, failure.notified()).await;
                }
                let dialled = dialler.dial(&address).await;
                dialled.inspect_err(|_| failure.notify_one()).map_err(|error| (address, error))
            });
        }
    }

    /// Waits until the next attempt ends. If there is none, waits forever.
    pub(super) async fn next(&mut self) -> Dialled {
        while let Some(ended) = self.0.join_next().await {
            if let Ok(dialled) = ended {
                return dialled;
            }
        }
        std::future::pending().await
    }
}

/// Returns a random 50 to 150 % of a pause, so that the clients of a failed member do not all dial at the same moment.
pub(super) fn jittered(pause: Duration, random: &mut Random) -> Duration {
    pause / 2 + Duration::from_nanos(random.below((pause.as_nanos() as u64).max(1)))
}

/// The outcome of dialling all addresses once.
#[derive(Default)]
struct DialRound {
    /// A connection that needs no comparison with others.
    own: Option<OpenConnection>,
    /// The clusters among which a new client chooses.
    candidates: Candidates,
    successor: Option<OpenConnection>,
    errors: Vec<HandshakeError>,
}

impl NetworkTask {
    pub(super) fn dialler(&self) -> MemberDialler {
        let purpose = if self.waits { Purpose::Requests } else { Purpose::Tool };
        MemberDialler { endpoints: Arc::clone(&self.endpoints), purpose, probes: false }
    }

    /// Dials all addresses until the client's cluster answers. Returns `None` if the client is closed.
    pub(super) async fn find_member(&mut self, is_first: bool) -> Option<OpenConnection> {
        let mut attempts = Attempts::default();
        let mut pause = PAUSE_MIN;
        locked(&self.shared.trouble).silent_from = Some(now() + DISTANT_WAIT);
        loop {
            attempts.start(&self.dialler(), &self.addresses, if is_first { FIRST_STAGGER } else { STAGGER });
            let round = self.await_round(&mut attempts, is_first).await?;
            if let Some(line) = round.own.or(round.successor) {
                return Some(line);
            }
            match round.candidates.choose() {
                Some(Ok((line, addresses))) => {
                    self.cluster.addresses = addresses;
                    return Some(line);
                }
                Some(Err(why)) => {
                    self.give_up_all(&ReplicaError::Refused(RefusalReason::AmbiguousCluster(why)));
                }
                None => {
                    // A distant member may still be in its handshake.
                    locked(&self.shared.trouble).has_tried_all |= attempts.0.is_empty();
                    self.report_unreached(&round.errors, is_first);
                }
            }
            let wait = jittered(pause, &mut self.random);
            pause = (pause * 2).min(PAUSE_MAX);
            self.await_offline(tokio::time::sleep(wait)).await?;
        }
    }

    /// Waits until the client's cluster has answered, or all addresses have had their time.
    async fn await_round(&mut self, attempts: &mut Attempts, is_first: bool) -> Option<DialRound> {
        let mut until = tokio::time::Instant::now() + ROUND;
        let mut silent: BTreeSet<String> = self.addresses.iter().cloned().collect();
        let mut round = DialRound::default();
        // Set once a cluster has answered a new client, at too few addresses to settle the choice.
        let mut choose_by = None;
        while !silent.is_empty() {
            let Ok(dialled) = self.await_offline(tokio::time::timeout_at(until, attempts.next())).await?
            else {
                if choose_by.is_some_and(|by| now() < by) && self.can_requests_wait() {
                    until = tokio::time::Instant::now() + STAGGER;
                    continue;
                }
                break;
            };
            let (address, error) = match dialled {
                Err(failure) => failure,
                Ok(line) => {
                    match self.cluster.affiliation(&line, &self.endpoints.addresses, self.shared.seen()) {
                        Affiliation::Own if !is_first => {
                            return Some(DialRound { own: Some(line), ..round });
                        }
                        Affiliation::Stranger => (line.address, HandshakeError::OtherIdentity),
                        affiliation => {
                            silent.remove(&line.address);
                            until = until.min(tokio::time::Instant::now() + RIVALS_WAIT.max(line.handshake));
                            if affiliation == Affiliation::Successor {
                                round.successor = Some(line);
                            } else if round.candidates.add(line, &self.endpoints.addresses) {
                                return Some(round);
                            } else {
                                choose_by.get_or_insert_with(|| now() + DISTANT_WAIT);
                            }
                            locked(&self.shared.trouble).silent_from = None;
                            continue;
                        }
                    }
                }
            };
            if silent.remove(&address) {
                locked(&self.shared.trouble).unreached.insert(address, DialFailure::from(&error));
                round.errors.push(error);
            }
        }
        if choose_by.is_some() && !silent.is_empty() {
            let late = silent.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            tracing::warn!(
                "no answer came from {late} in time, so this client uses a cluster that has answered for at most half \
                 of the URL's addresses: check the URL"
            );
        }
        round.errors.extend((!silent.is_empty()).then_some(HandshakeError::TooSlow));
        let late = silent.into_iter().map(|address| (address, DialFailure::from(&HandshakeError::TooSlow)));
        locked(&self.shared.trouble).unreached.extend(late);
        Some(round)
    }

    /// Whether the most urgent request still has more than half of its time.
    fn can_requests_wait(&self) -> bool {
        let time = now();
        let first = self.deadlines.first().and_then(|(_, id)| self.waiting.get(id));
        first.is_none_or(|pending| time - pending.asked < pending.deadline - time)
    }

    /// Fails the waiting requests if it is no use dialling again, after all addresses have failed with these errors.
    fn report_unreached(&mut self, errors: &[HandshakeError], is_first: bool) {
        let is_full =
            |error: &HandshakeError| matches!(error, HandshakeError::ByPeer(HandshakeRefusal::Full));
        // A single member may be misconfigured, so the client gives up only if all members refuse it.
        if errors.iter().all(HandshakeError::is_permanent) {
            let why = errors.last().map_or_default(ToString::to_string);
            self.give_up_all(&ReplicaError::Unauthorized(why));
        } else if is_first && self.waits && errors.iter().all(is_full) {
            // All members have reached their limit of clients. That is an error only for the first connection. A
            // client that was connected before waits for a free slot instead, so that its watches continue.
            self.give_up_all(&ReplicaError::Overloaded { limit: CLIENTS_LIMIT.into() });
        } else if self.waits {
            let first = self.waiting.first_key_value();
            if first.is_some_and(|(_, pending)| now() - pending.asked > LOGGED_AFTER) {
                self.shared.log_unreached(self.endpoints.directory.as_deref());
            }
        } else {
            self.give_up_all(&ReplicaError::TimedOut);
        }
    }

    /// Awaits `future` while there is no connection. Requests keep arriving and expiring meanwhile. Returns `None` if
    /// the client is closed.
    async fn await_offline<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(future);
        while self.take_asks() {
            self.expire();
            let until = self.next_deadline(Instant::NEVER);
            tokio::select! {
                output = &mut future => return Some(output),
                () = self.shared.wakeup.notified() => {}
                () = sleep_until(until) => {}
            }
        }
        None
    }

    /// Replaces the addresses that the members advertise. Those that the user gave stay, because the client may be able
    /// to reach no others.
    pub(super) fn learn_addresses(&mut self, mut advertised: Vec<String>) {
        self.cluster.addresses.extend(advertised.iter().cloned());
        for given in &self.endpoints.addresses {
            if !advertised.contains(given) {
                advertised.push(given.clone());
            }
        }
        self.addresses = advertised;
    }

    /// Returns the known addresses in a random rotation, with `here` last. It is included because a load balancer may
    /// lead to another member next time.
    pub(super) fn addresses_to_leave(&mut self, here: &str) -> Vec<String> {
        let mut addresses: Vec<String> = self.addresses.iter().filter(|it| *it != here).cloned().collect();
        let first = self.random.below(addresses.len().max(1) as u64);
        addresses.rotate_left(first as usize);
        addresses.push(here.to_owned());
        addresses
    }
}

pub(super) async fn dial(
    endpoints: &Endpoints,
    address: &str,
    purpose: Purpose,
) -> Result<OpenConnection, HandshakeError> {
    if let Some(secret) = &endpoints.secret {
        // If the secret cannot be reloaded, keep the previous one. The members refuse it if it is out of date.
        let _ = secret.reload(ConnectionParty::Client);
    }
    let begun = now();
    let (first, fallback) = Protection::of_client(address, endpoints.tls.as_ref(), endpoints.secret.as_ref());
    let reach = first.dial_or(fallback, |protection, secret| async move {
        let mut stream = open_stream(endpoints, address, protection).await?;
        // Mark the socket so that a forked child closes its copy. Otherwise the copy would keep the connection open,
        // and the locks held, after this process has died.
        let mark = MarkedDescriptor::of(&stream);
        let own = Hello {
            party: ConnectionParty::Client,
            cluster: endpoints.cluster.clone(),
            id: NodeId(0),
            name: String::new(),
            address: String::new(),
            formed: false,
            observes: purpose != Purpose::Requests,
            members: Vec::new(),
        };
        let agreement = rpc::dial_in(&mut stream, &own, VERSION, secret.as_ref()).await?;
        let address = address.to_owned();
        let socket = stream.raw_socket();
        let (receiving, sending) = stream.split_without_shutdown();
        let handshake = now() - begun;
        Ok(OpenConnection { address, agreement, socket, handshake, receiving, sending, _mark: mark })
    });
    tokio::time::timeout(DIAL_TIMEOUT, reach).await.unwrap_or(Err(HandshakeError::TooSlow))
}

async fn open_stream(
    endpoints: &Endpoints,
    address: &str,
    protection: Protection<'_>,
) -> Result<NetworkStream, HandshakeError> {
    if let Some(directory) = &endpoints.directory
        && let Some(stream) = rpc::connect_across_containers(directory).await?
    {
        return Ok(NetworkStream::Unix(stream));
    }
    protection.connect(address).await
}
