//! Tests whether a member can serve the client now: it must complete a linearizable read within a second.
//!
//! Knowing the leader is not enough, because a member may take minutes to catch up. The member measures the second
//! itself, so neither a slow network nor a pause of the client fails the test.

use std::time::Duration;

use coterie_core::base::wire::Encode;
use coterie_core::replica::Consistency;
use coterie_core::replica::asks::{MemberRequest, MemberResult, REPLIES};
use coterie_core::store::StoreQuery;

use super::connection::{ConnectionWriter, LAG_MAX, replies_in};
use super::dialling::OpenConnection;
use crate::rpc::{self, Counters, FrameReader};

/// The id of the read.
pub(super) const PROBE_REQUEST_ID: u64 = u64::MAX - 2;
const TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the test on one connection.
#[derive(Default)]
pub(super) struct ReadProbe {
    is_pending: bool,
    /// Whether the latest read has failed.
    pub(super) has_failed: bool,
}

impl ReadProbe {
    /// Sends a read, unless the previous one is still unanswered.
    pub(super) fn send(&mut self, out: &ConnectionWriter) {
        if std::mem::replace(&mut self.is_pending, true) {
            return;
        }
        // This query needs no permission.
        let ask =
            MemberRequest::Query { query: StoreQuery::Identity.to_bytes(), consistency: Consistency::Lease };
        out.ask(PROBE_REQUEST_ID, TIMEOUT, ask);
    }

    /// Handles the member's answer.
    pub(super) const fn receive(&mut self, reply: &MemberResult) {
        self.is_pending = false;
        self.has_failed = reply.is_err();
    }
}

/// Tests the member of an unused connection.
pub(super) async fn can_serve(line: &mut OpenConnection) -> bool {
    let version = line.agreement.version;
    let out = ConnectionWriter::new(version);
    ReadProbe::default().send(&out);
    let counters = Counters::default();
    let mut frames = FrameReader::new(&mut line.receiving, rpc::REPLY_PAYLOAD_MAX, version);
    let reading = async {
        loop {
            match frames.take().ok()? {
                Some(frame) if frame.kind == REPLIES => return replies_in(frame)?.pop(),
                Some(_) => {}
                None => frames.fill(TIMEOUT + LAG_MAX, &counters).await.ok()?,
            }
        }
    };
    tokio::select! {
        () = out.run(&mut line.sending, &counters) => false,
        answer = reading => answer.is_some_and(|it| it.id == PROBE_REQUEST_ID && it.reply.is_ok()),
    }
}
