//! Connects to a member: dials all endpoints at once, and backs off while none answers.

use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::VERSION;
use coterie_core::replica::asks::{CLIENTS_LIMIT, ReplicaError};
use tokio::task::JoinSet;

use super::{Endpoints, NetworkTask, sleep_until};
use crate::rpc::{
    self, Agreement, ConnectionParty, HandshakeError, HandshakeRefusal, Hello, MarkedDescriptor, Protection,
    Receiving, Sending,
};
use crate::system::{locked, now};

/// The upper bound of [`NetworkTask::dial_timeout`].
const DIAL_MAX: Duration = Duration::from_secs(8);
/// The delay between dialling one endpoint and dialling the next.
const STAGGER: Duration = Duration::from_millis(4);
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
    pub(super) socket: RawFd,
    /// How long it took to connect.
    pub(super) handshake: Duration,
    pub(super) receiving: Receiving,
    pub(super) sending: Sending,
    /// Marks the socket's descriptor, so that a forked child closes its copy.
    _mark: MarkedDescriptor,
}

/// An in-progress attempt to connect.
pub(super) type DialFuture = Pin<Box<dyn Future<Output = Result<OpenConnection, HandshakeError>> + Send>>;

impl NetworkTask {
    /// Dials all endpoints until one answers. Returns `None` if the client is closed.
    pub(super) async fn find_member(&mut self, is_first: bool) -> Option<OpenConnection> {
        let mut pause = PAUSE_MIN;
        loop {
            let (mut refusals, mut full) = (0, 0);
            let mut why = String::new();
            let mut dialling = self.dial_all(&self.addresses);
            while let Some(dialled) = self.await_offline(dialling.join_next()).await? {
                match dialled {
                    Ok(Ok(line)) => return Some(line),
                    Ok(Err((address, error))) => {
                        self.note_slow_dial(&error);
                        locked(&self.shared.trouble).unreached.insert(address, error.to_string());
                        full += usize::from(matches!(error, HandshakeError::ByPeer(HandshakeRefusal::Full)));
                        if error.is_permanent() {
                            refusals += 1;
                            why = error.to_string();
                        }
                    }
                    Err(_) => {}
                }
            }
            // A single member may be misconfigured, so the client gives up only if all members refuse it.
            if refusals == self.addresses.len() {
                self.give_up_all(&ReplicaError::Unauthorized(why));
            } else if is_first && self.waits && full == self.addresses.len() {
                // All members have reached their limit of clients. That is an error only for the first connection. A
                // client that was connected before waits for a free slot instead, so that its watches continue.
                self.give_up_all(&ReplicaError::Overloaded { limit: CLIENTS_LIMIT.into() });
            } else if self.waits {
                let first = self.waiting.first_key_value();
                if first.is_some_and(|(_, pending)| now() - pending.asked > LOGGED_AFTER) {
                    self.shared.log_unreached();
                }
            } else {
                self.give_up_all(&ReplicaError::TimedOut);
            }
            // Addresses learned from the members may have replaced those that the user gave. Try the user's addresses
            // again too, because the learned addresses may be gone for good.
            for address in &self.endpoints.addresses {
                if !self.addresses.contains(address) {
                    self.addresses.push(address.clone());
                }
            }
            // Add jitter, so that the clients of a failed member do not all dial at the same moment.
            let wait = pause / 2 + Duration::from_nanos(self.random.below(pause.as_nanos() as u64));
            pause = (pause * 2).min(PAUSE_MAX);
            self.await_offline(tokio::time::sleep(wait)).await?;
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

    pub(super) fn note_slow_dial(&mut self, error: &HandshakeError) {
        if matches!(error, HandshakeError::TooSlow) {
            self.dial_timeout = (self.dial_timeout * 2).min(DIAL_MAX);
        }
    }

    /// Dials these addresses, each [`STAGGER`] after the previous one. It does not wait for one attempt to finish
    /// before starting the next, because there may be only milliseconds to attach the leases to a new connection.
    fn dial_all(&self, addresses: &[String]) -> JoinSet<Result<OpenConnection, (String, HandshakeError)>> {
        let mut dialling = JoinSet::new();
        for (position, address) in addresses.iter().cloned().enumerate() {
            let (endpoints, timeout) = (Arc::clone(&self.endpoints), self.dial_timeout);
            dialling.spawn(async move {
                if position > 0 {
                    tokio::time::sleep(STAGGER * position as u32).await;
                }
                dial(&endpoints, &address, timeout).await.map_err(|error| (address, error))
            });
        }
        dialling
    }

    /// Returns the known addresses except `here`.
    pub(super) fn other_addresses(&self, here: &str) -> Vec<String> {
        self.addresses.iter().filter(|address| *address != here).cloned().collect()
    }

    /// Dials these addresses, and resolves to the first established connection that satisfies `is_wanted`.
    pub(super) fn dial_first(
        &self,
        addresses: &[String],
        is_wanted: impl Fn(&Agreement) -> bool + Send + 'static,
    ) -> DialFuture {
        let mut dialling = self.dial_all(addresses);
        Box::pin(async move {
            let mut failure = None;
            while let Some(dialled) = dialling.join_next().await {
                match dialled {
                    Ok(Ok(line)) if is_wanted(&line.agreement) => return Ok(line),
                    // Prefer `TooSlow` to other errors, so that the caller allows more time for the next attempt.
                    Ok(Err((_, error))) if !matches!(failure, Some(HandshakeError::TooSlow)) => {
                        failure = Some(error);
                    }
                    _ => {}
                }
            }
            Err(failure.unwrap_or(HandshakeError::Network(std::io::ErrorKind::NotFound.into())))
        })
    }
}

pub(super) async fn dial(
    endpoints: &Endpoints,
    address: &str,
    timeout: Duration,
) -> Result<OpenConnection, HandshakeError> {
    if let Some(secret) = &endpoints.secret {
        // If the secret cannot be reloaded, keep the previous one. The members refuse it if it is out of date.
        let _ = secret.reload(ConnectionParty::Client);
    }
    let begun = now();
    let (first, fallback) = Protection::of_client(address, endpoints.tls.as_ref(), endpoints.secret.as_ref());
    let reach = first.dial_or(fallback, |protection, secret| async move {
        let mut stream = protection.connect(address).await?;
        // Mark the socket so that a forked child closes its copy. Otherwise the copy would keep the connection open,
        // and the locks held, after this process has died.
        let mark = MarkedDescriptor::of(stream.tcp());
        let own = Hello {
            party: ConnectionParty::Client,
            cluster: endpoints.cluster.clone(),
            id: NodeId(0),
            name: String::new(),
            address: String::new(),
            formed: false,
            observes: false,
            members: Vec::new(),
        };
        let agreement = rpc::dial_in(&mut stream, &own, VERSION, secret.as_ref()).await?;
        let (address, socket) = (address.to_owned(), stream.tcp().as_raw_fd());
        let (receiving, sending) = stream.split();
        let handshake = now() - begun;
        Ok(OpenConnection { address, agreement, socket, handshake, receiving, sending, _mark: mark })
    });
    tokio::time::timeout(timeout, reach).await.unwrap_or(Err(HandshakeError::TooSlow))
}
