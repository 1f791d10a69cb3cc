//! One-line text formats for Raft values. For example, `2/9` is a log position, and `1/9@2(4)` is a snapshot.

use std::fmt::{Debug, Display, Formatter, Result};

use super::{
    CommandBatch, Entries, Heartbeat, Membership, Position, RaftMessage, RaftRequest, Run, RunPayload,
    Snapshot, SnapshotId,
};
use crate::base::describe::Describe;
use crate::base::line::{LineDisplay, LineValue, displayed};
use crate::base::wire::value::WireValue;

/// Implements `Display` by delegating to `Debug`.
macro_rules! display_as_debug {
    ($($type:ty),*) => {$(
        impl Display for $type {
            fn fmt(&self, f: &mut Formatter<'_>) -> Result {
                Debug::fmt(self, f)
            }
        }
    )*};
}

display_as_debug!(Membership, Position, RaftRequest, SnapshotId);

impl RaftMessage {
    /// Returns the message's line without the bookkeeping that the Raft paper does not have.
    #[must_use]
    pub fn brief(mut self) -> String {
        // A line omits these fields if they are 0 or `None`.
        match &mut self {
            Self::Append { matched, joined, beat, .. } => (*matched, *joined, *beat) = (0, 0, None),
            Self::Rejected { joined, beat, .. } => (*joined, *beat) = (0, None),
            Self::Appended { joined, .. } | Self::Install { joined, .. } | Self::Installed { joined, .. } => {
                *joined = 0;
            }
            Self::HeartbeatResponse { term, .. } => return format!("HeartbeatResponse term={term}"),
            _ => {}
        }
        self.to_string()
    }
}

impl Display for Snapshot {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{}({})", self.id, self.length)
    }
}

impl Display for Heartbeat {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{}@{}", self.round, LineDisplay(&self.sent))
    }
}

impl Display for Entries {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("[")?;
        for (position, run) in self.runs().iter().enumerate() {
            write!(f, "{}{run}", if position > 0 { ", " } else { "" })?;
        }
        f.write_str("]")
    }
}

impl Display for Run {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_run(self, f, |batch, f| {
            batch.iter().try_for_each(|command| write!(f, " {}", LineDisplay(command)))
        })
    }
}

impl Debug for Run {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_run(self, f, |batch, f| write!(f, " {batch:?}"))
    }
}

fn write_run(run: &Run, f: &mut Formatter, commands: fn(&CommandBatch, &mut Formatter) -> Result) -> Result {
    write!(f, "{}/{}", run.term, run.first)?;
    // A run received from a peer may be malformed: it may be empty, or its last index may overflow `u64`.
    if run.len() > 1 {
        write!(f, "..{}", run.first.saturating_add(run.len() - 1))?;
    }
    match &run.payload {
        RunPayload::Blank => f.write_str(" no-op"),
        RunPayload::Membership(membership) => write!(f, " {membership}"),
        RunPayload::Commands(batch) => commands(batch, f),
    }
}

/// The one-line format omits an `Entries` field if it is empty.
impl LineValue for Entries {
    fn line(&self, f: &mut Formatter<'_>) -> Result {
        Display::fmt(self, f)
    }

    fn is_nothing(&self) -> bool {
        self.is_empty()
    }
}

impl Describe for Entries {
    fn describe(&self) -> WireValue {
        self.runs().to_vec().describe()
    }
}

impl Describe for CommandBatch {
    fn describe(&self) -> WireValue {
        self.shared().collect::<Vec<_>>().describe()
    }
}

displayed!(Heartbeat, Membership, Position, Snapshot, SnapshotId);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::NodeId;
    use crate::base::time::Instant;
    use crate::raft::{HardState, RaftEvent, RaftRecord, RaftRole};

    #[test]
    fn a_line_omits_fields_with_default_values() {
        let run = Run { term: 2, first: 2, payload: RunPayload::Commands(CommandBatch::new(["x", "y\n"])) };
        let previous = Position { term: 1, index: 1 };
        let entries = Entries::one(run);
        let plain =
            RaftMessage::Append { term: 2, previous, commit: 1, matched: 0, joined: 0, beat: None, entries };
        assert_eq!(plain.to_string(), r#"Append term=2 previous=1/1 commit=1 [2/2..3 "x" "y\n"]"#);
        let beat = Heartbeat { round: 7, sent: Instant::from_nanos(50_250_000) };
        let heard = RaftMessage::HeartbeatResponse { term: 2, beat, lease: true };
        assert_eq!(heard.to_string(), "HeartbeatResponse term=2 beat=7@50.25ms lease");
    }

    #[test]
    fn a_record_and_an_event_fit_on_a_line() {
        let hard = HardState { term: 2, vote: Some(NodeId(1)) };
        assert_eq!(RaftRecord::HardState(hard).to_string(), "HardState term=2 vote=1");
        let role = RaftEvent::Role { role: RaftRole::Leader, term: 2, leader: Some(NodeId(1)) };
        assert_eq!(role.to_string(), "Role Leader term=2 leader=1");
    }
}
