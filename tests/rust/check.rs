//! The checkers find planted violations, and accept correct behaviour.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::verification::check::{
    ConsensusJudge, LeaseJudge, LogEntryDigest, ProgressJudge, RequestJudge, Violation, VoteJudge,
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

/// Returns a checker with this history: A leads term 1 and has committed two entries; B has both entries, C has
/// one.
fn two_committed() -> ConsensusJudge {
    let mut judge = ConsensusJudge::default();
    judge.elected(A, 1).expect("the first leader");
    judge.appended(A, 1, entries(&[1, 1])).expect("it writes");
    judge.appended(B, 1, entries(&[1, 1])).expect("it follows");
    judge.appended(C, 1, entries(&[1])).expect("it follows");
    judge.committed(A, 1, entries(&[1, 1])).expect("two have them");
    judge
}

#[test]
fn two_leaders_of_one_term_are_seen() {
    let mut judge = two_committed();
    judge.elected(A, 1).expect("the same again");
    violates("election safety", judge.elected(B, 1));
}

#[test]
fn a_member_that_leads_one_term_in_two_lives_is_seen() {
    let mut judge = two_committed();
    judge.crashed(A);
    judge.recovered(A, 0, 0, entries(&[1, 1])).expect("it kept its log");
    judge.clone().elected(A, 2).expect("another term");
    violates("election safety", judge.elected(A, 1));
}

#[test]
fn a_restart_that_forgets_an_acknowledged_entry_is_seen() {
    let mut judge = two_committed();
    judge.acknowledged(B, 2);
    judge.crashed(B);
    judge.clone().recovered(B, 0, 0, entries(&[1, 1])).expect("it kept both");
    judge.clone().recovered(B, 0, 0, entries(&[1, 1, 1])).expect("more than it told");
    judge.clone().recovered(B, 2, 1, []).expect("a snapshot holds both");
    violates("a restart forgets no promise", judge.recovered(B, 0, 0, entries(&[1])));
}

#[test]
fn what_a_later_leader_replaced_is_owed_no_more() {
    let mut judge = two_committed();
    judge.appended(C, 2, entries(&[1, 1])).expect("one more than is committed");
    judge.acknowledged(C, 3);
    judge.appended(C, 3, entries(&[2])).expect("a later leader's");
    judge.crashed(C);
    judge.clone().recovered(C, 0, 0, entries(&[1, 1])).expect("neither third entry need survive");
    violates("a restart forgets no promise", judge.recovered(C, 0, 0, entries(&[1])));
}

#[test]
fn a_commit_by_counting_an_earlier_terms_entry_is_seen() {
    let mut judge = two_committed();
    judge.elected(B, 2).expect("it has both");
    judge.appended(B, 3, entries(&[2])).expect("its first");
    violates("leaders commit by an entry of their own term", judge.counted(B, 2));
    judge.counted(B, 3).expect("its own");
    judge.stepped_down(B);
    judge.counted(B, 2).expect("a follower is told");
}

#[test]
fn a_change_over_a_change_is_seen() {
    let mut judge = two_committed();
    judge.changes(A, 2, 2).expect("the last one is committed");
    violates("one membership change at a time", judge.changes(A, 2, 1));
    judge.elected(B, 2).expect("it has both");
    violates("one membership change at a time", judge.changes(B, 2, 2));
    judge.appended(B, 3, entries(&[2])).expect("its first");
    judge.changes(B, 2, 3).expect("its own entry is committed");
}

#[test]
fn a_second_vote_in_a_term_is_seen_over_all_lives() {
    let mut votes = VoteJudge::default();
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
fn a_vote_within_a_lease_is_seen() {
    let mut leases = LeaseJudge::default();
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
fn a_lease_that_nobody_promised_is_seen() {
    let mut leases = LeaseJudge::default();
    leases.granted(A, at(1_000), (1, 5), LEASE, MARGIN);
    // The member's own clock may be slow by a tenth, and the leader's clock fast.
    assert_eq!(leases.promised_until(A), at(1_121));
    leases.counts(B, 1, at(1_000), LEASE, leases.promised_until(A)).expect("so much was promised");
    let left = Duration::from_nanos(150);
    let promised = leases.promised_until(A);
    violates("leases last as long as a quorum has promised", leases.counts(B, 1, at(1_000), left, promised));
}

#[test]
fn a_leader_elected_while_another_has_a_lease_is_seen() {
    let mut leases = LeaseJudge::default();
    leases.counts(A, 1, at(1_000), LEASE, at(2_000)).expect("promised");
    violates("no new leader while a lease lasts", leases.elected(B, 2, at(1_089)));
    leases.elected(B, 2, at(1_090)).expect("it may have run out");
    leases.elected(A, 1, at(1_050)).expect("its own term");
    leases.counts_on_none(A);
    leases.elected(B, 2, at(1_050)).expect("it was given back");
}

#[test]
fn a_life_begins_with_a_snapshot_and_a_log_that_begins_earlier() {
    let mut judge = two_committed();
    judge.crashed(A);
    judge.recovered(A, 0, 0, entries(&[1, 1])).expect("it kept its log");
    judge.restored(A, 2, 1).expect("and has a snapshot");
    assert_eq!(judge.applied(A), 2);
    judge.compacted(A, 1, 1).expect("its log began before");
    violates("state-machine safety", judge.restored(A, 3, 1));
}

#[test]
fn a_leader_that_lacks_what_is_committed_is_seen() {
    let mut judge = two_committed();
    violates("leader completeness", judge.clone().elected(C, 2));
    judge.elected(B, 2).expect("it has both");
    // B leads term 2 without a third entry, so an entry that A commits there without B is not safe.
    judge.appended(A, 3, entries(&[1])).expect("it writes");
    violates("leader completeness", judge.committed(A, 3, entries(&[1])));
}

#[test]
fn a_candidate_of_an_old_term_may_win_late() {
    let mut judge = ConsensusJudge::default();
    judge.elected(A, 5).expect("the first leader");
    judge.appended(A, 1, entries(&[5])).expect("it writes");
    judge.committed(A, 1, entries(&[5])).expect("it commits");
    judge.elected(B, 4).expect("its last vote was long under way");
}

#[test]
fn a_leader_that_overwrites_itself_is_seen() {
    let mut judge = two_committed();
    judge.appended(A, 3, entries(&[1, 1])).expect("it appends");
    judge.appended(A, 3, entries(&[1, 1])).expect("the same again changes nothing");
    violates("leader append-only", judge.appended(A, 4, [LogEntryDigest { term: 2, digest: 7 }]));
}

#[test]
fn a_follower_may_give_up_what_is_not_committed_and_nothing_else() {
    let mut judge = two_committed();
    judge.stepped_down(A);
    judge.appended(A, 3, entries(&[1, 1])).expect("it appends");
    judge.appended(A, 3, entries(&[2])).expect("a later leader's");
    violates("committed entries stay", judge.clone().appended(A, 2, entries(&[3, 3])));
    violates("committed entries stay", judge.appended(A, 2, []));
}

#[test]
fn who_has_not_heard_of_the_term_that_committed_it_may_give_it_up() {
    // A's entry of term 1 is not committed when C replaces it as the leader of term 2, so A may give it up.
    // Then B commits the entry in term 3, and A must keep it once A has heard of that term.
    let mut judge = ConsensusJudge::default();
    judge.elected(A, 1).expect("the first leader");
    judge.appended(A, 1, entries(&[1])).expect("it writes");
    judge.stepped_down(A);
    judge.appended(B, 1, entries(&[1])).expect("it follows");
    judge.elected(C, 2).expect("nothing is committed");
    judge.appended(C, 1, entries(&[2])).expect("it writes");
    judge.elected(B, 3).expect("the third leader");
    judge.appended(B, 2, entries(&[3])).expect("it writes");
    judge.committed(B, 1, entries(&[1, 3])).expect("of its own term");
    judge.clone().appended(A, 1, entries(&[2])).expect("A knows nothing of term 3");
    judge.appended(A, 2, entries(&[3])).expect("A hears of it");
    violates("committed entries stay", judge.appended(A, 1, entries(&[2])));
}

#[test]
fn logs_that_differ_under_an_equal_entry_are_seen() {
    let mut judge = ConsensusJudge::default();
    judge.appended(A, 1, entries(&[1, 2, 3])).expect("one log");
    judge.appended(B, 1, entries(&[1, 1])).expect("another");
    violates("log matching", judge.clone().appended(B, 3, entries(&[3])));
    violates("log matching", judge.appended(C, 1, [LogEntryDigest { term: 1, digest: 5 }]));
}

#[test]
fn members_that_apply_different_entries_are_seen() {
    let mut judge = two_committed();
    violates("applied in order", judge.clone().committed(B, 2, entries(&[1])));
    judge.committed(B, 1, entries(&[1])).expect("the same");
    violates("state-machine safety", judge.clone().committed(B, 2, [LogEntryDigest { term: 1, digest: 5 }]));
    violates("state-machine safety", judge.clone().committed(B, 2, entries(&[2])));
    violates("applied in order", judge.committed(B, 1, entries(&[1])));
}

#[test]
fn a_gap_in_a_log_is_seen() {
    let mut judge = two_committed();
    violates("a log without gaps", judge.clone().appended(C, 3, entries(&[1])));
    violates("a log without gaps", judge.appended(C, 0, entries(&[1])));
}

#[test]
fn snapshots_hold_what_is_committed_and_lives_go_on_from_them() {
    let mut judge = two_committed();
    violates("state-machine safety", judge.clone().installed(C, 3, 1));
    violates("state-machine safety", judge.clone().installed(C, 2, 2));
    judge.installed(C, 2, 1).expect("what A committed");
    assert_eq!(judge.applied(C), 2);
    judge.appended(C, 3, entries(&[1])).expect("it goes on from there");
    judge.compacted(A, 1, 1).expect("it forgets the first");
    judge.crashed(A);
    judge.recovered(A, 1, 1, entries(&[1])).expect("it kept the second");
    assert_eq!(judge.applied(A), 1);
    judge.committed(A, 2, entries(&[1])).expect("it applies it again");
    judge.elected(C, 2).expect("a snapshot is as good as the entries");
}

#[test]
fn logs_are_judged_as_a_naive_twin_judges_them() {
    // The naive model keeps whole logs, and compares each pair entry by entry after each step.
    let mut agreed = [0; 2];
    for seed in 0..3_000 {
        let mut random = Random::new(seed);
        let mut judge = ConsensusJudge::default();
        let mut logs: [Vec<LogEntryDigest>; 3] = Default::default();
        let mut ever: Vec<Vec<LogEntryDigest>> = Vec::new();
        let mut broken = false;
        for _ in 0..12 {
            let who = random.below(3) as usize;
            let keep = random.below(logs[who].len() as u64 + 1) as usize;
            // Mostly entries of another member, and sometimes a new entry that may conflict.
            let source = logs[random.below(3) as usize].clone();
            let mut fresh: Vec<LogEntryDigest> = source.get(keep..).unwrap_or_default().to_vec();
            if source.get(..keep) != Some(&logs[who][..keep]) && random.below(8) > 0 {
                fresh.clear();
            }
            if random.below(2) == 0 {
                let last = fresh.last().or(logs[who][..keep].last()).map_or(1, |entry| entry.term);
                let term = last + random.below(2);
                let digest = term * 10 + u64::from(random.below(12) == 0);
                fresh.push(LogEntryDigest { term, digest });
            }
            logs[who].truncate(keep);
            logs[who].extend(&fresh);
            ever.push(logs[who].clone());
            broken |= !match_each_other(&ever);
            let verdict = judge.appended(NodeId(who as u64 + 1), keep as u64 + 1, fresh);
            assert_eq!(verdict.is_err(), broken, "seed {seed}: {verdict:?} {ever:?}");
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
fn a_read_of_an_older_state_than_a_client_has_seen_is_seen() {
    let mut requests = RequestJudge::default();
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
fn a_lost_write_and_a_doubled_one_are_seen() {
    let mut requests = RequestJudge::default();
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
fn a_command_that_is_repeated_under_its_stamp_may_be_refused_late_but_takes_effect_once() {
    let mut requests = RequestJudge::default();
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
fn a_standstill_is_seen_once_progress_is_due() {
    let mut progress = ProgressJudge::new(Duration::from_nanos(10));
    progress.check(at(1_000)).expect("nothing is due");
    progress.expect_from(at(100));
    progress.check(at(110)).expect("in time");
    violates("liveness", progress.check(at(111)));
    progress.made(at(108)).expect("in time");
    progress.made(at(112)).expect("in time");
    violates("liveness", progress.made(at(123)));
    assert_eq!(progress.longest(), Duration::from_nanos(8));
}
