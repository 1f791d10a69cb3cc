//! The witness: a second member, to which a client with leases keeps an idle connection.
//!
//! The members end the client's leases early only when both connections have closed. So the client can rely on
//! its leases while one connection is open, no matter how long it takes to replace the other. When the main
//! connection ends, the witness takes over the client's requests. Dialling a new connection instead could
//! delay lease renewals, because all clients of a dead member would do their handshakes at the same time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{MEMBERS_REQUEST_ID, MemberAnswer, MemberResult, REPLIES};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::NetworkTask;
use super::connection::replies_in;
use super::dialling::{DialFuture, OpenConnection};
use super::sockets::{LINGER_EVERY, TrackedConnection};
use crate::client::transport::MemberConnection;
use crate::rpc::{self, Agreement, FrameReader, HandshakeError};
use crate::system::{locked, now};

/// The client's witness, or its search for one.
#[derive(Default)]
pub(super) struct WitnessSearch {
    witness: Option<Witness>,
    /// The ids of the other members, once the connected member has listed them.
    others: Option<Vec<NodeId>>,
    pub(super) dialling: Option<DialFuture>,
    /// The deadline after which leases stop waiting for a witness. It is set when the search begins.
    awaited_until: Option<Instant>,
    /// When the next attempt begins. `pause` is the current back-off between attempts.
    dial_at: Instant,
    pause: Duration,
}

struct Witness {
    member: NodeId,
    socket: u64,
    /// Set when the client needs a different witness. Either the client or the connection's task may set it.
    is_retired: Arc<AtomicBool>,
    /// The task that keeps the connection open, and a channel for asking that task to hand the connection over.
    keeper: Option<(JoinHandle<Option<TrackedConnection>>, oneshot::Sender<()>)>,
}

/// How long leases wait for a witness before they are attached to a single connection. It is short because
/// this wait delays the client's first lock if the other members are unreachable.
const AWAITED_MAX: Duration = Duration::from_millis(250);
/// The initial and the maximum back-off after a failed search.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

impl WitnessSearch {
    /// Restarts the search after the client has moved to another member. The witness is kept, unless the
    /// client has moved to the witness.
    pub(super) fn restart(&mut self) {
        *self = Self { witness: self.witness.take(), ..Self::default() };
    }

    /// Returns the witness's connection, so that it can carry the client's requests. Returns `None` if there
    /// is no witness, or if it is marked for replacement (`is_retired`).
    pub(super) async fn take_over(&mut self) -> Option<TrackedConnection> {
        let mut witness = self.witness.take().filter(|witness| !witness.is_retired.load(Relaxed))?;
        let (task, signal) = witness.keeper.take()?;
        signal.send(()).ok()?;
        task.await.ok()?
    }

    /// Records the members that the member `here` has listed in its reply.
    pub(super) fn note_members(&mut self, here: NodeId, reply: &MemberResult) {
        if let Ok(MemberAnswer::Members { members, .. }) = reply {
            self.others = Some(members.iter().map(|member| member.id).filter(|id| *id != here).collect());
        }
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        self.is_retired.store(true, Relaxed);
    }
}

impl NetworkTask {
    /// Chooses the sockets to which leases are attached, and looks for a witness if one is needed. `socket` is
    /// the main connection, to the member at `address`. Returns the deadline for calling this method again.
    pub(super) fn choose_sockets(
        &mut self,
        time: Instant,
        socket: u64,
        address: &str,
        agreement: &Agreement,
    ) -> Instant {
        let (member, can_witness) = (agreement.hello.id, agreement.can_witness);
        let search = &mut self.search;
        let others = search.others.as_ref();
        let is_possible =
            can_witness && !self.endpoints.stays && others.is_none_or(|others| !others.is_empty());
        let is_useless = |witness: &mut Witness| {
            let is_other =
                witness.member != member && others.is_none_or(|others| others.contains(&witness.member));
            !is_possible || !is_other || witness.is_retired.load(Relaxed)
        };
        search.witness.take_if(is_useless);
        let witness = search.witness.as_ref().map(|witness| witness.socket);
        let is_missing = is_possible && witness.is_none();
        let mut wake = Instant::NEVER;
        if is_missing && locked(&self.shared.sockets).has_leases {
            // Do not start waiting for a witness until a rollback of the cluster is ruled out, because no
            // lease can be attached before then.
            if self.is_known {
                wake = *search.awaited_until.get_or_insert(time + AWAITED_MAX.max(self.lag * 2));
            }
            wake = if time < wake { wake } else { Instant::NEVER }.min(self.dial_witness(time, address));
        }
        let awaits_witness = is_missing && self.search.awaited_until.is_none_or(|until| time < until);
        // Publish no sockets until a rollback of the cluster is ruled out. After a rollback, the client's lease ids
        // might belong to other clients.
        let chosen = MemberConnection { member, number: 0, socket, witness };
        self.shared.publish(self.is_known.then_some(chosen), awaits_witness);
        wake
    }

    /// Dials the other members if an attempt is due. Returns the time of the next attempt, or
    /// `Instant::NEVER` while the client is waiting for the member list or for an attempt to finish.
    fn dial_witness(&mut self, time: Instant, here: &str) -> Instant {
        let search = &self.search;
        let Some(others) = search.others.clone().filter(|_| search.dialling.is_none()) else {
            return Instant::NEVER;
        };
        if time < search.dial_at {
            return search.dial_at;
        }
        // Also dial the user's addresses, because those that the members advertise may be unreachable.
        let given = self.endpoints.addresses.iter().filter(|address| !self.addresses.contains(address));
        let mut addresses = self.other_addresses(here);
        // Start at a random address, to spread the idle connections over the members.
        let first = self.random.below(addresses.len().max(1) as u64);
        addresses.rotate_left(first as usize);
        addresses.extend(given.filter(|address| *address != here).cloned());
        let is_wanted = move |offer: &Agreement| offer.can_witness && others.contains(&offer.hello.id);
        self.search.dialling = Some(self.dial_first(&addresses, is_wanted));
        Instant::NEVER
    }

    /// Handles the end of an attempt to connect to a witness.
    pub(super) fn take_witness(&mut self, dialled: Result<OpenConnection, HandshakeError>) {
        let pause = (self.search.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        // Pause even after a success, because a member may close each connection immediately.
        (self.search.dialling, self.search.dial_at) = (None, now() + pause);
        match dialled {
            Ok(line) => {
                let line = TrackedConnection::new(line, &self.shared);
                let is_retired = Arc::<AtomicBool>::default();
                let (member, socket) = (line.open.agreement.hello.id, line.socket.number);
                let (signal, wanted) = oneshot::channel();
                let keeper = Some((tokio::spawn(keep_open(line, Arc::clone(&is_retired), wanted)), signal));
                self.search.witness = Some(Witness { member, socket, is_retired, keeper });
                (self.search.awaited_until, self.search.pause) = (None, Duration::ZERO);
            }
            Err(error) => {
                self.note_slow_dial(&error);
                (self.search.awaited_until, self.search.pause) = (Some(Instant::ZERO), pause);
            }
        }
    }
}

/// Keeps the connection to a witness open until the connection ends, or until the witness is retired and no lease is
/// attached to the connection. Returns the connection if `wanted` fires before that.
async fn keep_open(
    mut line: TrackedConnection,
    is_retired: Arc<AtomicBool>,
    wanted: oneshot::Receiver<()>,
) -> Option<TrackedConnection> {
    let TrackedConnection { socket, open } = &mut line;
    let shared = Arc::clone(&socket.shared);
    let retire = || {
        is_retired.store(true, Relaxed);
        shared.wakeup.notify_one();
    };
    let pinging = async {
        let mut was_retired = false;
        // Keep the connection for one more `LINGER_EVERY` after `is_retired` is set, because a lease may have
        // been attached to it at the last moment.
        while socket.runs_on_time(now()) && (!was_retired || socket.is_relied_on()) {
            was_retired = is_retired.load(Relaxed);
            socket.out.ping(None);
            tokio::time::sleep(LINGER_EVERY).await;
        }
    };
    let reading = async {
        let mut frames =
            FrameReader::new(&mut open.receiving, rpc::CLIENT_PAYLOAD_MAX, open.agreement.version);
        while frames.fill(Duration::from_secs(1 << 30), &shared.counters).await.is_ok() {
            while let Some(frame) = frames.take().ok()? {
                // An unsolicited member list means that the witness is shutting down.
                if frame.kind == REPLIES
                    && replies_in(frame)?.iter().any(|reply| reply.id == MEMBERS_REQUEST_ID)
                {
                    retire();
                }
            }
        }
        Some(())
    };
    let is_wanted = tokio::select! {
        // Poll in this order, so that pending frames are sent and read before the connection is handed over. If
        // a frame is left incomplete, the next checksum fails, and the connection ends as it would on any error.
        biased;
        () = socket.out.run(&mut open.sending, open.agreement.parts(), &shared.counters) => false,
        () = pinging => false,
        _ = reading => false,
        Ok(()) = wanted => true,
    };
    if is_wanted {
        return Some(line);
    }
    retire();
    line.close();
    None
}
