//! The state that callers share with the client's thread: submitted requests, and the health of the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::Notify;

use super::requests::{AnswerListener, WaitingRequest};
use crate::base::system::{gone_for, locked, now};
use crate::base::time::Instant;
use crate::base::wire::{Decode, frame};
use crate::cluster::client::transport::{ConnectionObserver, MemberConnection};
use crate::cluster::net::{self, Counters};
use crate::cluster::replica::asks::{MemberAnswer, MemberRequest, MemberResult};
use crate::cluster::store;

#[derive(Default)]
pub(super) struct SharedConnection {
    pub(super) inbox: Mutex<RequestInbox>,
    pub(super) wakeup: Notify,
    pub(super) connection: Mutex<Option<LiveConnection>>,
    pub(super) trouble: Mutex<ConnectionTrouble>,
    pub(super) observer: Mutex<Option<Weak<dyn ConnectionObserver>>>,
    /// The grace that the connected member has granted, in nanoseconds.
    pub(super) grace: AtomicU64,
    pub(super) counters: Counters,
}

/// The current connection to a member.
#[derive(Clone, Copy)]
pub(super) struct LiveConnection {
    pub(super) connection: MemberConnection,
    socket: RawFd,
    /// When the client's thread last ran while the connection was established.
    ran: Instant,
}

/// Why no member answers.
#[derive(Default)]
pub(super) struct ConnectionTrouble {
    /// By address: why the last attempt to connect failed there.
    pub(super) unreached: BTreeMap<String, String>,
    /// Why the connected member knows of no leader, if that is so.
    pub(super) leaderless: Option<String>,
    /// The addresses about which a warning was logged already.
    logged: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct RequestInbox {
    pub(super) asks: Vec<WaitingRequest>,
    /// The numbers of the watches that the client has closed.
    pub(super) unwatched: Vec<u64>,
    pub(super) closed: bool,
}

/// A client's thread that has not run for so long takes its connection for lost: the client's last message
/// may have been sent up to one ping interval before the thread last ran.
const STALL_MAX: Duration = Duration::from_secs(net::SILENCE_MAX.as_secs() - net::PING_EVERY.as_secs());
/// How exactly the client notes when its tasks last ran.
const RAN_EVERY: Duration = Duration::from_millis(1);

impl SharedConnection {
    /// Hands a request to the client's thread.
    pub(super) fn submit(&self, deadline: Instant, ask: MemberRequest, hears: AnswerListener) {
        let pending = WaitingRequest { deadline, ask, hears, asked: now(), sent: 0 };
        let mut inbox = locked(&self.inbox);
        if inbox.closed {
            drop(inbox);
            pending.stop();
            return;
        }
        inbox.asks.push(pending);
        let first = inbox.asks.len() == 1;
        drop(inbox);
        // The thread takes the whole inbox, so only the first request need wake it.
        if first {
            self.wakeup.notify_one();
        }
    }

    /// Notes the grace that a member has granted in a ping.
    pub(super) fn note_grace(&self, ping: frame::Frame) {
        if let Ok(granted) = Duration::from_bytes(ping.payload, ping.version) {
            self.grace.store(granted.as_nanos() as u64, Ordering::Relaxed);
        }
    }

    pub(super) fn report_up(&self, connection: MemberConnection, socket: RawFd) {
        // A grace holds for one connection. `Relaxed` is enough, because no other data are published with it.
        self.grace.store(0, Ordering::Relaxed);
        *locked(&self.connection) = Some(LiveConnection { connection, socket, ran: now() });
        let mut trouble = locked(&self.trouble);
        trouble.unreached.clear();
        trouble.leaderless = None;
        drop(trouble);
        if let Some(heard) = self.observer() {
            heard.up(connection);
        }
    }

    /// Reports that the connection has ended. Its socket must still be open: observers ask the kernel when
    /// the end came.
    pub(super) fn report_down(&self) {
        let is_up = locked(&self.connection).is_some();
        if let Some(heard) = self.observer().filter(|_| is_up) {
            heard.down();
        }
        *locked(&self.connection) = None;
    }

    /// Returns the connection and when it ended, if it has ended. Either the kernel says so, or the client's
    /// thread has not run for so long that the member has given the connection up.
    pub(super) fn ended(&self) -> Option<(MemberConnection, Instant)> {
        // The lock is held until the kernel has answered, so that the socket is not closed and its descriptor
        // reused meanwhile.
        let up = locked(&self.connection);
        let LiveConnection { connection, socket, ran } = (*up)?;
        let time = now();
        if time - ran > STALL_MAX {
            return Some((connection, ran + STALL_MAX));
        }
        let gone = gone_for(socket)?;
        drop(up);
        let at = Instant::from_nanos(time.as_nanos().saturating_sub(gone.as_nanos() as u64));
        // The last packet of an idle connection may be old, but the connection was still established at
        // `ran`.
        Some((connection, at.max(ran)))
    }

    /// Notes that the client's thread runs. Returns `false` if it has not run for so long that the member has
    /// ended the connection, or is about to.
    pub(super) fn runs_on_time(&self, time: Instant) -> bool {
        let mut up = locked(&self.connection);
        let Some(up) = &mut *up else { return false };
        // The kernel is asked only now and then, because that costs as much as sending a request.
        if time - up.ran < RAN_EVERY {
            return true;
        }
        let is_late = time - up.ran > STALL_MAX;
        // `ran` stays behind once the connection has ended, because `ended` takes it for an instant before
        // the end.
        if !is_late && gone_for(up.socket).is_none() {
            up.ran = time;
        }
        !is_late
    }

    /// Logs a warning for each address at which no member was reached, once per address.
    pub(super) fn log_unreached(&self) {
        let ConnectionTrouble { unreached, logged, .. } = &mut *locked(&self.trouble);
        for (address, why) in unreached.iter().filter(|(address, _)| logged.insert((*address).clone())) {
            tracing::warn!("no member could be reached at {address} yet: {why}");
        }
    }

    /// Whether the cluster has the history that this client has seen. Returns `None` if the reply does not
    /// say.
    pub(super) fn judge_history(&self, reply: MemberResult) -> Option<bool> {
        let Ok(MemberAnswer::Queried(answer)) = reply else { return None };
        let answer = store::StoreAnswer::from_bytes(answer, store::VERSION).ok()?;
        Some(self.observer().is_none_or(|heard| heard.knows(answer.revision)))
    }

    pub(super) fn observer(&self) -> Option<Arc<dyn ConnectionObserver>> {
        locked(&self.observer).as_ref().and_then(Weak::upgrade)
    }
}

impl ConnectionTrouble {
    /// Describes the trouble for the user, with what can be done about it.
    pub(super) fn describe(&self, is_connected: bool) -> Option<String> {
        if is_connected {
            return self.leaderless.clone();
        }
        let (first, _) = self.unreached.first_key_value()?;
        let each: Vec<String> =
            self.unreached.iter().map(|(address, why)| format!("{address}: {why}")).collect();
        Some(format!(
            "no member could be reached ({}); if none runs, `coterie member NAME --data-dir DIRECTORY --listen {first}` starts one",
            each.join("; ")
        ))
    }
}
