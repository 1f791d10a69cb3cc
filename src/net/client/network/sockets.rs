//! Tracks which sockets the client's leases are attached to, and when each socket was closed.

use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, frame};
use coterie_core::replica::asks::MemberRequest;
use coterie_core::replica::cut_off_at;
use coterie_core::store::LeaseId;
use tokio::io::AsyncReadExt;

use super::connection::ConnectionWriter;
use super::dialling::OpenConnection;
use super::requests::UNAWAITED;
use super::shared::SharedConnection;
use crate::client::transport::MemberConnection;
use crate::rpc;
use crate::system::{gone_for, has_received_fin, locked, now};

/// The open sockets of a client, and those that have closed recently.
#[derive(Default)]
pub(super) struct Sockets {
    all: BTreeMap<u64, SocketState>,
    /// The sockets to which leases are attached from now on.
    pub(super) current: Option<MemberConnection>,
    /// Whether the client has asked for a lease.
    pub(super) has_leases: bool,
    /// The last number assigned to a socket or a [`MemberConnection`].
    number: u64,
}

struct SocketState {
    member: NodeId,
    descriptor: RawFd,
    out: Arc<ConnectionWriter>,
    /// The last time that the socket's task ran and found the connection still up.
    ran: Instant,
    /// The grace period that the member has granted for this connection.
    grace: Duration,
    /// The time at which the connection ended. It is set when the client closes the socket, and the descriptor is
    /// invalid from then on.
    closed: Option<Instant>,
    /// Whether the socket is connected directly to the member, without a proxy.
    is_direct: bool,
    /// Whether the member is known to have closed its end first. If so, the member never ends a lease because
    /// of this disconnect.
    is_closed_by_member: bool,
}

/// A connection whose socket is among the client's [`Sockets`].
pub(super) struct TrackedConnection {
    /// Declared first so that it is dropped before `open`. Its `drop` asks the kernel when the connection ended, which
    /// works only while the socket is open.
    pub(super) socket: TrackedSocket,
    pub(super) open: OpenConnection,
}

/// A handle to an entry of [`Sockets`]. Dropping the handle marks the socket as closed.
pub(super) struct TrackedSocket {
    pub(super) number: u64,
    pub(super) out: Arc<ConnectionWriter>,
    pub(super) shared: Arc<SharedConnection>,
}

/// How often the client checks whether a replaced socket can be closed.
pub(super) const LINGER_EVERY: Duration = Duration::from_secs(2);
/// A task that has not run for this long treats its connection as lost. The value is the member's silence timeout
/// minus one ping interval, because the task may have sent nothing for a whole interval before it stalled.
const STALL_MAX: Duration = Duration::from_secs(rpc::SILENCE_MAX.as_secs() - rpc::PING_EVERY.as_secs());
/// The resolution with which the client records when its tasks last ran.
const RAN_EVERY: Duration = Duration::from_millis(1);

impl Sockets {
    /// Notes that the client is about to have a lease. Returns whether this is its first lease.
    pub(super) fn expect_leases(&mut self) -> bool {
        let is_first = !std::mem::replace(&mut self.has_leases, true);
        // For the first lease, clear `current`, so that the client's thread first connects to a witness member.
        self.current.take_if(|_| is_first);
        is_first
    }

    /// Sets the sockets to which leases are attached from now on. If the sockets have changed, gives the
    /// connection a new number and returns `true`. While `awaits_witness` is true, leases are not attached,
    /// because a witness may connect soon.
    pub(super) fn choose(&mut self, chosen: Option<MemberConnection>, awaits_witness: bool) -> bool {
        let chosen = chosen.filter(|_| !(awaits_witness && self.has_leases));
        let sockets = |connection: MemberConnection| (connection.socket, connection.witness);
        if chosen.map(sockets) == self.current.map(sockets) {
            return false;
        }
        self.number += 1;
        self.current = chosen.map(|chosen| MemberConnection { number: self.number, ..chosen });
        true
    }

    /// See [`Transport::hold`](crate::client::Transport::hold). The requests are written directly to their
    /// sockets and never resent. If they were resent on another socket, they would tie the lease to a
    /// connection that the client does not monitor for that lease.
    pub(super) fn hold(&self, lease: LeaseId, attachment: u64) -> Option<MemberConnection> {
        let current = self.current?;
        let send = |socket: &SocketState, ask| socket.out.ask(UNAWAITED, rpc::SILENCE_MAX, ask);
        let socket = self.all.get(&current.socket)?;
        if let Some(witness) = current.witness {
            let witness = self.all.get(&witness)?;
            send(socket, MemberRequest::HoldHalf { lease, attachment, other: witness.member });
            send(witness, MemberRequest::HoldHalf { lease, attachment, other: socket.member });
        } else {
            send(socket, MemberRequest::Hold { lease, attachment });
        }
        Some(current)
    }

    /// See [`Transport::cut_off_at`](crate::client::Transport::cut_off_at).
    pub(super) fn cut_off_at(&self, connection: MemberConnection, grace: Duration) -> Option<Instant> {
        let (time, numbers) = (now(), [connection.socket].into_iter().chain(connection.witness));
        let closed = |number| {
            // A socket without an entry was closed long ago.
            let Some(socket) = self.all.get(&number) else { return Some((Instant::ZERO, Duration::ZERO)) };
            // A `grace` of zero means that leases are lost at once, even if the member granted a longer period.
            Some((socket.ended(time)?, if grace.is_zero() { grace } else { grace.max(socket.grace) }))
        };
        let end = cut_off_at(numbers.clone().map(closed))?;
        let mut sockets = numbers.filter_map(|number| self.all.get(&number));
        Some(if sockets.any(SocketState::has_member_closed) { Instant::NEVER } else { end })
    }

    /// Notes that all sockets are about to be closed.
    pub(super) fn close_all(&mut self) {
        self.all.values_mut().for_each(SocketState::close);
    }
}

impl SocketState {
    /// Returns the time at which the connection ended, or `None` if it is still up. It has ended if the kernel
    /// says so, or if the socket's task has stalled for so long that the member has given up on the connection.
    fn ended(&self, time: Instant) -> Option<Instant> {
        self.closed.or_else(|| {
            let by_kernel = gone_for(self.descriptor).map(|gone| {
                // The kernel reports the time of the last packet, which may be old on an idle connection. The
                // connection was still up at `self.ran`, so use that time as a lower bound.
                Instant::from_nanos(time.as_nanos().saturating_sub(gone.as_nanos() as u64)).max(self.ran)
            });
            by_kernel.into_iter().chain(Some(self.ran + STALL_MAX).filter(|at| *at < time)).min()
        })
    }

    /// Whether the member has closed its end first. This is known only on a direct connection, because on other
    /// connections the FIN may mean that a proxy has exited.
    fn has_member_closed(&self) -> bool {
        self.is_closed_by_member
            || self.is_direct && self.closed.is_none() && has_received_fin(self.descriptor)
    }

    fn close(&mut self) {
        let time = now();
        self.is_closed_by_member = self.has_member_closed();
        self.closed = Some(self.ended(time).unwrap_or(time));
    }
}

impl TrackedConnection {
    pub(super) fn new(open: OpenConnection, shared: &Arc<SharedConnection>) -> Self {
        let (out, ran) = (Arc::new(ConnectionWriter::new(open.agreement.version)), now());
        let state = SocketState {
            member: open.agreement.hello.id,
            descriptor: open.socket,
            out: Arc::clone(&out),
            ran,
            grace: Duration::ZERO,
            closed: None,
            is_direct: open.agreement.is_direct,
            is_closed_by_member: false,
        };
        let mut sockets = locked(&shared.sockets);
        // Drop the entries of sockets that have been closed for longer than any grace period.
        sockets.all.retain(|_, socket| socket.closed.is_none_or(|at| ran - at < rpc::SILENCE_MAX));
        sockets.number += 1;
        let number = sockets.number;
        sockets.all.insert(number, state);
        Self { socket: TrackedSocket { number, out, shared: Arc::clone(shared) }, open }
    }

    /// Closes the connection, and notifies the code that manages the leases.
    pub(super) fn close(self) {
        let shared = Arc::clone(&self.socket.shared);
        drop(self);
        shared.notify_observer();
    }

    /// Keeps a replaced connection open until no lease is attached to it, because closing it could end those
    /// leases. Nothing more is sent on it, because the last frame may have been only partly written. The
    /// member therefore sees only silence, and closes the connection after [`rpc::SILENCE_MAX`].
    pub(super) async fn linger(mut self) {
        let mut discarded = vec![0; 16 << 10];
        tokio::select! {
            () = async { while self.open.receiving.read(&mut discarded).await.is_ok_and(|count| count > 0) {} } => {}
            () = async {
                tokio::time::sleep(LINGER_EVERY).await;
                while self.socket.is_relied_on() {
                    tokio::time::sleep(LINGER_EVERY).await;
                }
            } => {}
        }
        self.close();
    }
}

impl TrackedSocket {
    /// Whether a lease is attached to this socket.
    pub(super) fn is_relied_on(&self) -> bool {
        self.shared.observer().is_some_and(|observer| observer.leases.relies_on(self.number))
    }

    /// Records the grace period that the member has granted. The member's `ping` frame carries the value.
    pub(super) fn note_grace(&self, ping: frame::Frame) {
        if let Ok(granted) = Duration::from_bytes(ping.payload, ping.version)
            && let Some(socket) = locked(&self.shared.sockets).all.get_mut(&self.number)
        {
            socket.grace = granted;
        }
    }

    /// Notes that the socket's task is running. Returns `false` if the task had been stalled for so long that the
    /// member has ended the connection, or is about to.
    pub(super) fn runs_on_time(&self, time: Instant) -> bool {
        let mut sockets = locked(&self.shared.sockets);
        let Some(socket) = sockets.all.get_mut(&self.number) else { return false };
        // Check with the kernel only once per `RAN_EVERY`, because each check costs as much as sending a request.
        if time - socket.ran < RAN_EVERY {
            return true;
        }
        let is_late = time - socket.ran > STALL_MAX;
        // `ran` is not advanced after the connection has ended, because `ended` uses it as a lower bound.
        if !is_late && gone_for(socket.descriptor).is_none() {
            socket.ran = time;
        } else {
            // Check now which end closed first. The task's next write triggers a TCP reset, which would hide that.
            socket.is_closed_by_member = socket.has_member_closed();
        }
        !is_late
    }
}

impl Drop for TrackedSocket {
    fn drop(&mut self) {
        if let Some(socket) = locked(&self.shared.sockets).all.get_mut(&self.number) {
            socket.close();
            // Replace the writer to free its unsent bytes, because the entry outlives the socket.
            socket.out = Arc::new(ConnectionWriter::new(self.out.version));
        }
    }
}
