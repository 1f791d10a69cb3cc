//! Short scenarios that the checker must accept or report.

use coterie_core::raft::{CommandBatch, RunPayload};
use coterie_core::replica::{Replica, SessionStamp};

use super::*;

const MEMBER: NodeId = NodeId(1);
const LOCK: Bytes = Bytes::from_static(b"l0");
const MINE: LeaseId = NAMED;
const YOURS: LeaseId = NAMED + 1;

/// A checker, and the log that the test feeds to it.
struct Fixture {
    judge: Judge,
    now: Instant,
    index: Index,
    requests: u64,
}

impl Fixture {
    /// Returns a fixture in which two clients hold leases.
    fn new() -> Self {
        let mut scenario = Scenario::new(0);
        scenario.replica.grace = None;
        let mut judge = Judge::new(&scenario, Duration::from_secs(60));
        WorldWatch::<Replica, super::super::StoreHost>::recovered(&mut judge, Instant::ZERO, MEMBER, &[])
            .expect("a member starts");
        let mut fixture = Self { judge, now: Instant::ZERO, index: 0, requests: 0 };
        for lease in [MINE, YOURS] {
            let ttl = Duration::from_secs(1_000);
            fixture.execute(&StoreCommand::Grant { lease, ttl, home: 1 }).expect("a lease");
        }
        fixture
    }

    fn send(&mut self, request: &ReplicaRequest) -> RequestId {
        self.now = self.now + Duration::from_millis(1);
        self.requests += 1;
        let id = RequestId(self.requests);
        self.judge.asked(self.now, MEMBER, id, request);
        id
    }

    fn send_unstamped(&mut self, command: &StoreCommand) -> RequestId {
        let (command, deadline) = (command.to_bytes(), Instant::ZERO);
        self.send(&ReplicaRequest::Command { session: None, command, deadline })
    }

    /// Appends an entry to the log, and applies it.
    fn apply(&mut self, entry: &Entry<'_>) -> Result<Index, Violation> {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        self.index += 1;
        let payload = RunPayload::Commands(CommandBatch::new([bytes]));
        self.judge.take(self.now, Run { term: 1, first: self.index, payload })?;
        Ok(self.index)
    }

    fn apply_unstamped(&mut self, command: &StoreCommand) -> Result<Index, Violation> {
        self.apply(&Entry::Plain(&command.to_bytes()))
    }

    fn answer(&mut self, id: RequestId, index: Index) -> Result<(), Violation> {
        let result = self.judge.log.result(index).cloned().expect("a result");
        self.judge.answered(self.now, id, &Ok(replica::MemberAnswer::Result { index, result }))
    }

    /// Sends a command, applies it, and delivers its answer.
    fn execute(&mut self, command: &StoreCommand) -> Result<(), Violation> {
        let id = self.send_unstamped(command);
        let index = self.apply_unstamped(command)?;
        self.answer(id, index)
    }
}

const fn acquire(lease: LeaseId) -> StoreCommand {
    StoreCommand::Acquire { name: LOCK, lease, value: Bytes::new(), wait: false }
}

const fn release(lease: LeaseId) -> StoreCommand {
    StoreCommand::Release { name: LOCK, lease }
}

#[test]
fn a_late_release_ends_the_critical_section_of_its_sender() {
    let mut fixture = Fixture::new();
    fixture.execute(&acquire(MINE)).expect("it was free");
    // The release is sent but not answered, and the same client acquires the lock again.
    fixture.send_unstamped(&release(MINE));
    fixture.execute(&acquire(MINE)).expect("it is still his");
    assert_eq!(fixture.judge.sections.len(), 1);
    fixture.apply_unstamped(&release(MINE)).expect("late");
    fixture.execute(&acquire(YOURS)).expect("nobody holds it any more");
}

#[test]
fn two_simultaneous_holders_of_a_lock_are_detected() {
    let mut fixture = Fixture::new();
    fixture.execute(&acquire(MINE)).expect("it was free");
    // The lock's keys are deleted by a command that no simulated client sends, so the checker does not treat
    // it as a release.
    let keys = store::KeyRange::prefix(LOCK);
    let delete = StoreCommand::Delete { keys, previous: false };
    fixture.send_unstamped(&delete);
    fixture.apply_unstamped(&delete).expect("any client may");
    let verdict = fixture.execute(&acquire(YOURS));
    assert_eq!(verdict.expect_err("both hold it").invariant, "mutual exclusion");
}

#[test]
fn a_result_for_a_closed_session_is_detected() {
    let mut fixture = Fixture::new();
    let session = fixture.apply(&Entry::Open).expect("a session");
    let stamp = SessionStamp { session, sequence: 0, answered_below: 0 };
    let command = acquire(MINE).to_bytes();
    let late =
        ReplicaRequest::Command { session: Some(stamp), command: command.clone(), deadline: Instant::ZERO };
    fixture.send(&late);
    let index = fixture.apply(&Entry::Stamped(stamp, &command)).expect("it is open");
    let close = fixture.send(&ReplicaRequest::CloseSession { session, deadline: Instant::ZERO });
    let mut early = fixture.judge.clone();
    let verdict = early.answered(fixture.now, close, &Ok(replica::MemberAnswer::Done));
    assert_eq!(verdict.expect_err("it is open").invariant, "a closed session stays closed");
    fixture.apply(&Entry::Close(session)).expect("it is closed");
    fixture.judge.answered(fixture.now, close, &Ok(replica::MemberAnswer::Done)).expect("it is closed");
    let id = fixture.send(&late);
    fixture.apply(&Entry::Stamped(stamp, &command)).expect("it is refused");
    fixture
        .judge
        .clone()
        .answered(fixture.now, id, &Err(ReplicaError::SessionExpired))
        .expect("it is refused");
    let verdict = fixture.answer(id, index);
    assert_eq!(verdict.expect_err("it was closed").invariant, "nothing of a closed session comes back");
}
