//! What the checker accepts and what it reports, in short scenarios.

use coterie_core::raft::{CommandBatch, RunPayload};
use coterie_core::replica::{Replica, SessionStamp};

use super::*;

const MEMBER: NodeId = NodeId(1);
const LOCK: Bytes = Bytes::from_static(b"l0");
const MINE: LeaseId = NAMED;
const YOURS: LeaseId = NAMED + 1;

/// A checker, and the log that the test feeds to it.
struct Story {
    judge: Judge,
    now: Instant,
    index: Index,
    requests: u64,
}

impl Story {
    /// Two clients have leases and rely on them.
    fn new() -> Self {
        let mut scenario = Scenario::new(0);
        scenario.replica.grace = None;
        let mut judge = Judge::new(&scenario, Duration::from_secs(60));
        WorldWatch::<Replica, super::super::StoreHost>::recovered(&mut judge, Instant::ZERO, MEMBER, &[])
            .expect("a member starts");
        let mut story = Self { judge, now: Instant::ZERO, index: 0, requests: 0 };
        for lease in [MINE, YOURS] {
            let ttl = Duration::from_secs(1_000);
            story.does(&StoreCommand::Grant { lease, ttl, home: 1 }).expect("a lease");
        }
        story
    }

    fn asks(&mut self, request: &ReplicaRequest) -> RequestId {
        self.now = self.now + Duration::from_millis(1);
        self.requests += 1;
        let id = RequestId(self.requests);
        self.judge.asked(self.now, MEMBER, id, request);
        id
    }

    fn asks_plainly(&mut self, command: &StoreCommand) -> RequestId {
        let (command, deadline) = (command.to_bytes(), Instant::ZERO);
        self.asks(&ReplicaRequest::Command { session: None, command, deadline })
    }

    /// Appends an entry to the log, and lets it take effect.
    fn applies(&mut self, entry: &Entry<'_>) -> Result<Index, Violation> {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        self.index += 1;
        let payload = RunPayload::Commands(CommandBatch::new([bytes]));
        self.judge.take(self.now, Run { term: 1, first: self.index, payload })?;
        Ok(self.index)
    }

    fn applies_plainly(&mut self, command: &StoreCommand) -> Result<Index, Violation> {
        self.applies(&Entry::Plain(&command.to_bytes()))
    }

    fn hears(&mut self, id: RequestId, index: Index) -> Result<(), Violation> {
        let result = self.judge.log.result(index).cloned().expect("a result");
        self.judge.answered(self.now, id, &Ok(replica::MemberAnswer::Result { index, result }))
    }

    /// A client sends a command, which takes effect and is answered.
    fn does(&mut self, command: &StoreCommand) -> Result<(), Violation> {
        let id = self.asks_plainly(command);
        let index = self.applies_plainly(command)?;
        self.hears(id, index)
    }
}

const fn acquire(lease: LeaseId) -> StoreCommand {
    StoreCommand::Acquire { name: LOCK, lease, value: Bytes::new(), wait: false }
}

const fn release(lease: LeaseId) -> StoreCommand {
    StoreCommand::Release { name: LOCK, lease }
}

#[test]
fn a_release_that_comes_late_ends_the_section_of_who_asked_for_it() {
    let mut story = Story::new();
    story.does(&acquire(MINE)).expect("it was free");
    // The release is sent but not answered, and the same client acquires the lock again.
    story.asks_plainly(&release(MINE));
    story.does(&acquire(MINE)).expect("it is still his");
    assert_eq!(story.judge.sections.len(), 1);
    story.applies_plainly(&release(MINE)).expect("late");
    story.does(&acquire(YOURS)).expect("nobody holds it any more");
}

#[test]
fn who_is_told_that_he_holds_what_another_holds_is_seen() {
    let mut story = Story::new();
    story.does(&acquire(MINE)).expect("it was free");
    // The keys of the lock are deleted by a command that no client of these worlds sends, so the checker does
    // not take it for a release.
    let keys = store::KeyRange::prefix(LOCK);
    let delete = StoreCommand::Delete { keys, previous: false };
    story.asks_plainly(&delete);
    story.applies_plainly(&delete).expect("any client may");
    let verdict = story.does(&acquire(YOURS));
    assert_eq!(verdict.expect_err("both hold it").invariant, "mutual exclusion");
}

#[test]
fn nothing_of_a_closed_session_comes_back() {
    let mut story = Story::new();
    let session = story.applies(&Entry::Open).expect("a session");
    let stamp = SessionStamp { session, sequence: 0, answered_below: 0 };
    let command = acquire(MINE).to_bytes();
    let late =
        ReplicaRequest::Command { session: Some(stamp), command: command.clone(), deadline: Instant::ZERO };
    story.asks(&late);
    let index = story.applies(&Entry::Stamped(stamp, &command)).expect("it is open");
    let close = story.asks(&ReplicaRequest::CloseSession { session, deadline: Instant::ZERO });
    let mut early = story.judge.clone();
    let verdict = early.answered(story.now, close, &Ok(replica::MemberAnswer::Done));
    assert_eq!(verdict.expect_err("it is open").invariant, "a closed session stays closed");
    story.applies(&Entry::Close(session)).expect("it is closed");
    story.judge.answered(story.now, close, &Ok(replica::MemberAnswer::Done)).expect("it is closed");
    let id = story.asks(&late);
    story.applies(&Entry::Stamped(stamp, &command)).expect("it is refused");
    story.judge.clone().answered(story.now, id, &Err(ReplicaError::SessionExpired)).expect("it is refused");
    let verdict = story.hears(id, index);
    assert_eq!(verdict.expect_err("it was closed").invariant, "nothing of a closed session comes back");
}
