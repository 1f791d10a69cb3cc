//! Lets the member notice when this process exits, so that it frees the client's locks at once.
//!
//! The member takes only an orderly close for an exit ([`ConnectionTerms`](coterie_core::replica::ConnectionTerms)).
//! The kernel resets a connection instead if the process leaves bytes unread, as it does with any answer in flight. So
//! a client with leases ties them to a second connection as well, the *lifeline*, on which it asks for nothing.
//!
//! Nothing here is needed to keep a lease. Without these connections, the lease merely outlives this process.

use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::replica::asks::MemberRequest;
use coterie_core::store::LeaseId;
use tokio::io::AsyncReadExt;
use tokio::task::JoinHandle;

use super::Endpoints;
use super::connection::ConnectionWriter;
use super::dialling::{OpenConnection, Purpose, dial, jittered};
use super::requests::UNAWAITED;
use super::shared::SharedConnection;
use crate::rpc;
use crate::system::sockets::{RawSocket, reset_on_close};
use crate::system::{locked, now};

/// The initial and the maximum back-off before a lifeline is dialled again.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The open connections to which the client ties its leases.
#[derive(Default)]
pub(super) struct TiedConnections(Vec<Weak<ConnectionWriter>>);

/// Makes a connection end with a reset, unless the client is closed and has given up its leases. It must be dropped
/// before the socket is.
pub(super) struct ResetWhileRunning {
    socket: RawSocket,
    shared: Arc<SharedConnection>,
}

/// The task that keeps a lifeline open. Dropping the value ends the task and the connection.
pub(super) struct Lifeline(JoinHandle<()>);

impl TiedConnections {
    /// Ties a new lease to each of the connections.
    pub(super) fn hold(&self, lease: LeaseId, attachment: u64) {
        for out in self.0.iter().filter_map(Weak::upgrade) {
            out.hold(lease, attachment);
        }
    }
}

impl ConnectionWriter {
    /// The request is never resent, because only some connections may carry it.
    fn hold(&self, lease: LeaseId, attachment: u64) {
        self.ask(UNAWAITED, rpc::SILENCE_MAX, MemberRequest::Hold { lease, attachment });
    }
}

impl SharedConnection {
    /// Ties the client's present and future leases to a connection.
    pub(super) fn tie(self: &Arc<Self>, socket: RawSocket, out: &Arc<ConnectionWriter>) -> ResetWhileRunning {
        let mut tied = locked(&self.tied);
        tied.0.retain(|out| out.strong_count() > 0);
        tied.0.push(Arc::downgrade(out));
        drop(tied);
        // The leases are listed only now, so a lease that is granted meanwhile is at worst sent twice.
        if let Some(client) = self.observer() {
            out.ping(client.settings.grace);
            for (lease, attachment) in client.leases.attachments() {
                out.hold(lease, attachment);
            }
        }
        ResetWhileRunning { socket, shared: Arc::clone(self) }
    }
}

impl Drop for ResetWhileRunning {
    fn drop(&mut self) {
        if !locked(&self.shared.inbox).closed {
            reset_on_close(self.socket);
        }
    }
}

impl Lifeline {
    /// Connects to a member after `delay`, and does so again whenever that connection ends.
    pub(super) fn start(
        endpoints: Arc<Endpoints>,
        (address, member): (String, NodeId),
        delay: Duration,
        shared: Arc<SharedConnection>,
    ) -> Self {
        Self(tokio::spawn(async move {
            let mut random = Random::new(now().as_nanos());
            let mut pause = PAUSE_MIN;
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            loop {
                // Another member may belong to another cluster, where the ids of the leases mean something else.
                if let Ok(mut line) = dial(&endpoints, &address, Purpose::Lifeline).await
                    && line.agreement.hello.id == member
                    && line.agreement.terms.may_hold()
                {
                    keep_open(&mut line, &shared).await;
                }
                tokio::time::sleep(jittered(pause, &mut random)).await;
                pause = (pause * 2).min(PAUSE_MAX);
            }
        }))
    }
}

impl Drop for Lifeline {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Ties the leases to a lifeline, and returns when the connection ends.
async fn keep_open(line: &mut OpenConnection, shared: &Arc<SharedConnection>) {
    let out = Arc::new(ConnectionWriter::new(line.agreement.version));
    let _reset = shared.tie(line.socket, &out);
    let pinging = async {
        loop {
            tokio::time::sleep(rpc::PING_EVERY).await;
            out.ping(None);
        }
    };
    // The member acknowledges each lease. Those few bytes must not stay unread.
    let mut discarded = [0; 1024];
    let reading = async { while line.receiving.read(&mut discarded).await.is_ok_and(|count| count > 0) {} };
    tokio::select! {
        () = out.run(&mut line.sending, &shared.counters) => {}
        () = pinging => {}
        () = reading => {}
    }
}
