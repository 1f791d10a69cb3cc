//! The state that callers share with the client's thread: submitted requests, and the health of the
//! connection.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::MemberRequest;
use coterie_core::store::Revision;
use tokio::sync::Notify;

use super::lifeline::TiedConnections;
use super::requests::{AnswerListener, WaitingRequest};
use crate::client::calls::ClientInner;
use crate::rpc::{Counters, DialFailure, describe_silent_host};
use crate::system::{locked, now};

/// The longest that corking may delay a request, in case the caller is busy or blocked and cannot turn corking off.
const CORK_MAX: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct SharedConnection {
    pub(super) inbox: Mutex<RequestInbox>,
    pub(super) wakeup: Notify,
    /// The member to which the client is connected.
    pub(super) member: Mutex<Option<NodeId>>,
    /// Whether the client has had a lease that is to end with this process.
    pub(super) has_leases: AtomicBool,
    pub(super) tied: Mutex<TiedConnections>,
    pub(super) trouble: Mutex<ConnectionTrouble>,
    pub(super) observer: Mutex<Option<Weak<ClientInner>>>,
    pub(super) counters: Counters,
}

/// Why no member answers.
#[derive(Default)]
pub(super) struct ConnectionTrouble {
    pub(super) is_connected: bool,
    /// For each address, why the last attempt to connect to it failed.
    pub(super) unreached: BTreeMap<String, DialFailure>,
    /// Whether all addresses have failed since the last connection.
    pub(super) has_tried_all: bool,
    /// While no member answers, the time from which a slow network no longer explains that.
    pub(super) silent_from: Option<Instant>,
    /// A message for the user, set while the connected member knows of no leader.
    pub(super) leaderless: Option<String>,
    /// The addresses or hosts about which a warning was logged already.
    logged: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct RequestInbox {
    pub(super) asks: Vec<WaitingRequest>,
    /// The numbers of the watches that the client has closed.
    pub(super) unwatched: Vec<u64>,
    pub(super) closed: bool,
    pub(super) is_corked: bool,
    /// When the client began to hold back puts, which are not in `asks` yet.
    pub(super) held_since: Option<Instant>,
}

impl SharedConnection {
    /// Hands a request to the client's thread.
    pub(super) fn submit(&self, deadline: Instant, ask: MemberRequest, hears: AnswerListener) {
        let pending = WaitingRequest { deadline, ask, hears, asked: now(), sent: 0 };
        let mut inbox = locked(&self.inbox);
        if inbox.closed {
            drop(inbox);
            return pending.stop();
        }
        inbox.asks.push(pending);
        let first = inbox.asks.len() == 1;
        drop(inbox);
        // The thread takes the whole inbox, so it needs a wake-up only for the first request.
        if first {
            self.wakeup.notify_one();
        }
    }

    /// Returns the time until which corking holds back requests, or `None` if none is held back.
    pub(super) fn corked_until(&self) -> Option<Instant> {
        let inbox = locked(&self.inbox);
        let oldest = inbox.asks.first().map(|first| first.asked).into_iter().chain(inbox.held_since).min()?;
        Some(oldest + CORK_MAX).filter(|until| inbox.is_corked && !inbox.closed && now() < *until)
    }

    /// Returns the latest revision that the client has seen, or 0 if it knows nothing of its cluster yet.
    pub(super) fn seen(&self) -> Revision {
        self.observer().map_or(0, |client| client.seen())
    }

    /// Logs a warning for each address at which no member was reached, once per address. For a `local:` directory,
    /// logs one about its host instead.
    pub(super) fn log_unreached(&self, directory: Option<&Path>) {
        if let Some(warning) = directory.map(describe_silent_host) {
            if locked(&self.trouble).logged.insert(warning.clone()) {
                tracing::warn!("{warning}");
            }
            return;
        }
        let ConnectionTrouble { unreached, logged, .. } = &mut *locked(&self.trouble);
        for (address, DialFailure { why, .. }) in
            unreached.iter().filter(|(address, _)| logged.insert((*address).clone()))
        {
            tracing::warn!("no member could be reached at {address} yet: {why}");
        }
    }

    pub(super) fn observer(&self) -> Option<Arc<ClientInner>> {
        locked(&self.observer).as_ref().and_then(Weak::upgrade)
    }
}

impl ConnectionTrouble {
    /// Records a new connection, and clears the earlier errors.
    pub(super) fn connect(&mut self) {
        self.unreached.clear();
        self.has_tried_all = false;
        self.silent_from = None;
        self.is_connected = true;
        self.leaderless = None;
    }

    /// Returns a message that tells the user why the cluster is unavailable and what to do about it.
    pub(super) fn describe(&self) -> Option<String> {
        if self.is_connected {
            return self.leaderless.clone();
        }
        self.unreached.first_key_value()?;
        let each: Vec<String> = self
            .unreached
            .iter()
            .map(|(address, DialFailure { why, .. })| format!("{address}: {why}"))
            .collect();
        Some(format!(
            "no member could be reached ({}); if none runs, start the members with `coterie member`, each with its usual directory and settings",
            each.join("; ")
        ))
    }
}
