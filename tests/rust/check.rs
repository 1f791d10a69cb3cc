//! The checkers find planted violations, and accept correct behaviour.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::verification::check::{
    ConsensusChecker, LeaseChecker, LogEntryDigest, ProgressChecker, RequestChecker, Violation, VoteChecker,
};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn at(time: u64) -> Instant {
    Instant::from_nanos(time)
}

fn entries(terms: &[u64]) -> Vec<LogEntryDigest> {
    terms.iter().map(|&term| LogEntryDigest { term, digest: term * 100 }).collect()
}

#[track_caller]
fn violates(invariant: &str, verdict: Result<(), Violation>) {
    match verdict {
        Err(violation) => assert_eq!(violation.invariant, invariant, "{violation}"),
        Ok(()) => panic!("{invariant} should be violated"),
    }
}

/// Returns a checker with this history: A leads term 1 and has committed two entries; B has both entries, C
/// has one.
fn two_committed() -> ConsensusChecker {
    let mut checker = ConsensusChecker::default();
    checker.elected(A, 1).expect("the first leader");
    checker.appended(A, 1, entries(&[1, 1])).expect("it writes");
    checker.appended(B, 1, entries(&[1, 1])).expect("it follows");
    checker.appended(C, 1, entries(&[1])).expect("it follows");
    checker.committed(A, 1, entries(&[1, 1])).expect("two have them");
    checker
}

#[test]
fn two_leaders_in_one_term_are_detected() {
    let mut checker = two_committed();
    checker.elected(A, 1).expect("the same again");
    violates("election safety", checker.elected(B, 1));
}

#[test]
fn leading_the_same_term_again_after_a_restart_is_detected() {
    let mut checker = two_committed();
    checker.crashed(A);
    checker.recovered(A, 0, 0, entries(&[1, 1])).expect("it kept its log");
    checker.clone().elected(A, 2).expect("another term");
    violates("election safety", checker.elected(A, 1));
}

#[test]
fn a_restart_that_loses_an_acknowledged_entry_is_detected() {
    let mut checker = two_committed();
    checker.acknowledged(B, 2);
    checker.crashed(B);
    checker.clone().recovered(B, 0, 0, entries(&[1, 1])).expect("it kept both");
    checker.clone().recovered(B, 0, 0, entries(&[1, 1, 1])).expect("more than it told");
    checker.clone().recovered(B, 2, 1, []).expect("a snapshot holds both");
    violates("a restart forgets no promise", checker.recovered(B, 0, 0, entries(&[1])));
}

#[test]
fn an_entry_replaced_by_a_later_leader_need_not_survive_a_restart() {
    let mut checker = two_committed();
    checker.appended(C, 2, entries(&[1, 1])).expect("one more than is committed");
    checker.acknowledged(C, 3);
    checker.appended(C, 3, entries(&[2])).expect("a later leader's");
    checker.crashed(C);
    checker.clone().recovered(C, 0, 0, entries(&[1, 1])).expect("neither third entry need survive");
    violates("a restart forgets no promise", checker.recovered(C, 0, 0, entries(&[1])));
}

#[test]
fn committing_an_entry_of_an_earlier_term_by_counting_replicas_is_detected() {
    let mut checker = two_committed();
    checker.elected(B, 2).expect("it has both");
    checker.appended(B, 3, entries(&[2])).expect("its first");
    violates("leaders commit by an entry of their own term", checker.counted(B, 2));
    checker.counted(B, 3).expect("its own");
    checker.stepped_down(B);
    checker.counted(B, 2).expect("a follower is told");
}

#[test]
fn overlapping_membership_changes_are_detected() {
    let mut checker = two_committed();
    checker.changes(A, 2, 2).expect("the last one is committed");
    violates("one membership change at a time", checker.changes(A, 2, 1));
    checker.elected(B, 2).expect("it has both");
    violates("one membership change at a time", checker.changes(B, 2, 2));
    checker.appended(B, 3, entries(&[2])).expect("its first");
    checker.changes(B, 2, 3).expect("its own entry is committed");
}

#[test]
fn a_second_vote_in_a_term_is_detected_across_restarts() {
    let mut votes = VoteChecker::default();
    votes.voted(A, 3, B).expect("the first");
    votes.voted(A, 3, B).expect("the same again");
    violates("one vote in each term", votes.clone().voted(A, 3, C));
    violates("one vote in each term", votes.clone().voted(A, 2, C));
    votes.recovered(A, 3, Some(B)).expect("it remembers");
    votes.recovered(A, 4, None).expect("a later term");
    violates("a restart forgets no promise", votes.recovered(A, 3, None));
    violates("a restart forgets no promise", votes.recovered(A, 2, Some(C)));
    votes.voted(A, 4, C).expect("another term");
    assert_eq!(votes.latest(), Some(A));
}

const LEASE: Duration = Duration::from_nanos(100);
const MARGIN: Duration = Duration::from_nanos(10);

#[test]
fn a_vote_during_a_granted_lease_is_detected() {
    let mut leases = LeaseChecker::default();
    leases.granted(A, at(1_000), (1, 5), LEASE, MARGIN);
    violates("no votes while a granted lease lasts", leases.voted(A, at(1_099)));
    leases.voted(A, at(1_100)).expect("it has run out");
    leases.voted(B, at(1_050)).expect("it has granted none");
    leases.given_back(1, 4);
    violates("no votes while a granted lease lasts", leases.voted(A, at(1_050)));
    leases.given_back(1, 5);
    leases.voted(A, at(1_050)).expect("the leader hands over");
    leases.granted(A, at(1_010), (1, 6), LEASE, MARGIN);
    violates("no votes while a granted lease lasts", leases.voted(A, at(1_050)));
}

#[test]
fn a_lease_longer_than_the_quorum_promised_is_detected() {
    let mut leases = LeaseChecker::default();
    leases.granted(A, at(1_000), (1, 5), LEASE, MARGIN);
    // The bound allows for the member's clock being 10% slow and the leader's being fast.
    assert_eq!(leases.promised_until(A), at(1_121));
    leases.counts(B, 1, at(1_000), LEASE, leases.promised_until(A)).expect("so much was promised");
    let left = Duration::from_nanos(150);
    let promised = leases.promised_until(A);
    violates("leases last as long as a quorum has promised", leases.counts(B, 1, at(1_000), left, promised));
}

#[test]
fn an_election_during_the_lease_of_another_leader_is_detected() {
    let mut leases = LeaseChecker::default();
    leases.counts(A, 1, at(1_000), LEASE, at(2_000)).expect("promised");
    violates("no new leader while a lease lasts", leases.elected(B, 2, at(1_089)));
    leases.elected(B, 2, at(1_090)).expect("it may have run out");
    leases.elected(A, 1, at(1_050)).expect("its own term");
    leases.counts_on_none(A);
    leases.elected(B, 2, at(1_050)).expect("it was given back");
}

#[test]
fn a_member_may_restart_with_a_snapshot_and_a_log_that_starts_before_it() {
    let mut checker = two_committed();
    checker.crashed(A);
    checker.recovered(A, 0, 0, entries(&[1, 1])).expect("it kept its log");
    checker.restored(A, 2, 1).expect("and has a snapshot");
    assert_eq!(checker.applied(A), 2);
    checker.compacted(A, 1, 1).expect("its log began before");
    violates("state-machine safety", checker.restored(A, 3, 1));
}

#[test]
fn a_leader_that_lacks_a_committed_entry_is_detected() {
    let mut checker = two_committed();
    violates("leader completeness", checker.clone().elected(C, 2));
    checker.elected(B, 2).expect("it has both");
    // B leads term 2 without a third entry, so A must not commit one without B.
    checker.appended(A, 3, entries(&[1])).expect("it writes");
    violates("leader completeness", checker.committed(A, 3, entries(&[1])));
}

#[test]
fn a_candidate_of_an_old_term_may_win_late() {
    let mut checker = ConsensusChecker::default();
    checker.elected(A, 5).expect("the first leader");
    checker.appended(A, 1, entries(&[5])).expect("it writes");
    checker.committed(A, 1, entries(&[5])).expect("it commits");
    checker.elected(B, 4).expect("its last vote was long under way");
}

#[test]
fn a_leader_that_overwrites_its_own_entries_is_detected() {
    let mut checker = two_committed();
    checker.appended(A, 3, entries(&[1, 1])).expect("it appends");
    checker.appended(A, 3, entries(&[1, 1])).expect("the same again changes nothing");
    violates("leader append-only", checker.appended(A, 4, [LogEntryDigest { term: 2, digest: 7 }]));
}

#[test]
fn a_follower_may_discard_only_uncommitted_entries() {
    let mut checker = two_committed();
    checker.stepped_down(A);
    checker.appended(A, 3, entries(&[1, 1])).expect("it appends");
    checker.appended(A, 3, entries(&[2])).expect("a later leader's");
    violates("committed entries stay", checker.clone().appended(A, 2, entries(&[3, 3])));
    violates("committed entries stay", checker.appended(A, 2, []));
}

#[test]
fn a_member_may_discard_an_entry_until_it_learns_of_the_term_that_committed_it() {
    // A's entry of term 1 is uncommitted when C, the leader of term 2, replaces it, so A may discard it. Then
    // B commits the entry in term 3, and A must keep it once A has learned of that term.
    let mut checker = ConsensusChecker::default();
    checker.elected(A, 1).expect("the first leader");
    checker.appended(A, 1, entries(&[1])).expect("it writes");
    checker.stepped_down(A);
    checker.appended(B, 1, entries(&[1])).expect("it follows");
    checker.elected(C, 2).expect("nothing is committed");
    checker.appended(C, 1, entries(&[2])).expect("it writes");
    checker.elected(B, 3).expect("the third leader");
    checker.appended(B, 2, entries(&[3])).expect("it writes");
    checker.committed(B, 1, entries(&[1, 3])).expect("of its own term");
    checker.clone().appended(A, 1, entries(&[2])).expect("A knows nothing of term 3");
    checker.appended(A, 2, entries(&[3])).expect("A hears of it");
    violates("committed entries stay", checker.appended(A, 1, entries(&[2])));
}

#[test]
fn logs_that_differ_before_a_matching_entry_are_detected() {
    let mut checker = ConsensusChecker::default();
    checker.appended(A, 1, entries(&[1, 2, 3])).expect("one log");
    checker.appended(B, 1, entries(&[1, 1])).expect("another");
    violates("log matching", checker.clone().appended(B, 3, entries(&[3])));
    violates("log matching", checker.appended(C, 1, [LogEntryDigest { term: 1, digest: 5 }]));
}

#[test]
fn members_that_apply_different_entries_are_detected() {
    let mut checker = two_committed();
    violates("applied in order", checker.clone().committed(B, 2, entries(&[1])));
    checker.committed(B, 1, entries(&[1])).expect("the same");
    violates(
        "state-machine safety",
        checker.clone().committed(B, 2, [LogEntryDigest { term: 1, digest: 5 }]),
    );
    violates("state-machine safety", checker.clone().committed(B, 2, entries(&[2])));
    violates("applied in order", checker.committed(B, 1, entries(&[1])));
}

#[test]
fn a_gap_in_a_log_is_detected() {
    let mut checker = two_committed();
    violates("a log without gaps", checker.clone().appended(C, 3, entries(&[1])));
    violates("a log without gaps", checker.appended(C, 0, entries(&[1])));
}

#[test]
fn snapshots_must_hold_committed_entries_and_members_continue_from_them() {
    let mut checker = two_committed();
    violates("state-machine safety", checker.clone().installed(C, 3, 1));
    violates("state-machine safety", checker.clone().installed(C, 2, 2));
    checker.installed(C, 2, 1).expect("what A committed");
    assert_eq!(checker.applied(C), 2);
    checker.appended(C, 3, entries(&[1])).expect("it goes on from there");
    checker.compacted(A, 1, 1).expect("it forgets the first");
    checker.crashed(A);
    checker.recovered(A, 1, 1, entries(&[1])).expect("it kept the second");
    assert_eq!(checker.applied(A), 1);
    checker.committed(A, 2, entries(&[1])).expect("it applies it again");
    checker.elected(C, 2).expect("a snapshot is as good as the entries");
}

#[test]
fn the_log_matching_check_agrees_with_a_naive_model() {
    // The naive model keeps whole logs, and compares each pair entry by entry after each step.
    let mut agreed = [0; 2];
    for seed in 0..3_000 {
        let mut random = Random::new(seed);
        let mut checker = ConsensusChecker::default();
        let mut logs: [Vec<LogEntryDigest>; 3] = Default::default();
        let mut all_logs: Vec<Vec<LogEntryDigest>> = Vec::new();
        let mut broken = false;
        for _ in 0..12 {
            let member = random.below(3) as usize;
            let keep = random.below(logs[member].len() as u64 + 1) as usize;
            // Mostly entries of another member, and sometimes a new entry that may conflict.
            let source = logs[random.below(3) as usize].clone();
            let mut fresh: Vec<LogEntryDigest> = source.get(keep..).unwrap_or_default().to_vec();
            if source.get(..keep) != Some(&logs[member][..keep]) && random.below(8) > 0 {
                fresh.clear();
            }
            if random.below(2) == 0 {
                let last = fresh.last().or(logs[member][..keep].last()).map_or(1, |entry| entry.term);
                let term = last + random.below(2);
                let digest = term * 10 + u64::from(random.below(12) == 0);
                fresh.push(LogEntryDigest { term, digest });
            }
            logs[member].truncate(keep);
            logs[member].extend(&fresh);
            all_logs.push(logs[member].clone());
            broken |= !match_each_other(&all_logs);
            let verdict = checker.appended(NodeId(member as u64 + 1), keep as u64 + 1, fresh);
            assert_eq!(verdict.is_err(), broken, "seed {seed}: {verdict:?} {all_logs:?}");
            if broken {
                break;
            }
        }
        agreed[usize::from(broken)] += 1;
    }
    assert!(agreed.iter().all(|&count| count > 300), "both verdicts must come up: {agreed:?}");
}

fn match_each_other(logs: &[Vec<LogEntryDigest>]) -> bool {
    logs.iter().all(|one| {
        logs.iter().all(|two| {
            let last_equal =
                (0..one.len().min(two.len())).rev().find(|&offset| one[offset].term == two[offset].term);
            last_equal.is_none_or(|last| one[..=last] == two[..=last])
        })
    })
}

#[test]
fn a_stale_read_is_detected() {
    let mut requests = RequestChecker::default();
    requests.asked(7, false);
    let early = requests.seen();
    requests.applied(7, 1).expect("it takes effect");
    requests.acknowledged(7, 1).expect("it is acknowledged");
    requests.saw(1);
    requests.read(early, 0).expect("it began before the acknowledgement");
    violates("linearizable reads", requests.read(requests.seen(), 0));
    assert_eq!(requests.counts(), (2, 1));
}

#[test]
fn lost_and_duplicated_writes_are_detected() {
    let mut requests = RequestChecker::default();
    violates("only requested commands are applied", requests.clone().applied(9, 2));
    for command in [7, 8] {
        requests.asked(command, false);
    }
    violates("no acknowledged write lost", requests.clone().acknowledged(7, 1));
    requests.applied(7, 1).expect("it takes effect");
    violates("no acknowledged write lost", requests.clone().acknowledged(7, 2));
    violates("exactly once", requests.clone().applied(7, 2));
    violates("refused operations have no effect", requests.clone().refused(7));
    requests.refused(8).expect("it has not happened");
    violates("refused operations have no effect", requests.applied(8, 2));
}

#[test]
fn a_retried_command_may_be_refused_late_but_takes_effect_once() {
    let mut requests = RequestChecker::default();
    for _ in 0..3 {
        requests.asked(7, true);
    }
    requests.refused(7).expect("two may still happen");
    requests.applied(7, 5).expect("it takes effect");
    requests.refused(7).expect("one has happened");
    violates("exactly once", requests.clone().applied(7, 6));
    violates("refused operations have no effect", requests.refused(7));
}

#[test]
fn a_stall_is_detected_once_progress_is_due() {
    let mut progress = ProgressChecker::new(Duration::from_nanos(10));
    progress.check(at(1_000)).expect("nothing is due");
    progress.expect_from(at(100));
    progress.check(at(110)).expect("in time");
    violates("liveness", progress.check(at(111)));
    progress.made(at(108)).expect("in time");
    progress.made(at(112)).expect("in time");
    violates("liveness", progress.made(at(123)));
}
