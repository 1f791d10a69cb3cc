//! Checks the claims of Ongaro's thesis one by one. Each test names the section of its claim.
//!
//! Each test drives a single member and compares its effects as text, in the notation of
//! `src/core/raft/display.rs`: `→2 …` is sent at once, and `⇒2 …` once all earlier records are durable. Tests
//! that need several members are in `tests/data/raft-scenarios`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::{Effect, Outbox, Promises, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::raft::{
    Checkpoint, CommandBatch, Entries, HardState, Heartbeat, Membership, MembershipChange, Position, Raft,
    RaftMessage, RaftRecord, RaftRequest, RaftRole, RaftSettings, RaftTimer, Run, RunPayload, Snapshot,
    SnapshotId, Term,
};

const ELECTION: Duration = Duration::from_millis(300);

/// Member 1 of a cluster. The test plays the other members.
struct Member {
    raft: Raft,
    now: Instant,
    alarms: BTreeMap<RaftTimer, Instant>,
    requests: u64,
}

impl Member {
    /// Returns a member in `term`, in a cluster of `voters` members. `log` has the term of each entry.
    fn of(voters: u64, term: Term, log: &[Term]) -> Self {
        Self::with(settings(), voters, term, log, 1)
    }

    fn with(settings: RaftSettings, voters: u64, term: Term, log: &[Term], seed: u64) -> Self {
        let checkpoint = Checkpoint {
            cluster: settings.cluster,
            id: NodeId(1),
            hard: HardState { term, vote: None },
            snapshot: None,
            base: Position::default(),
            membership: (0, Arc::new(Membership::of((1..=voters).map(NodeId)))),
            entries: entries(1, log),
        };
        let raft = Raft::new(NodeId(1), settings).expect("these settings can work");
        let mut member = Self { raft, now: Instant::ZERO, alarms: BTreeMap::new(), requests: 0 };
        let records = vec![RaftRecord::Checkpoint(Box::new(checkpoint))];
        member.call(|raft, now, out| raft.start(now, Random::new(seed), records, out));
        member
    }

    /// Returns a member like [`Member::of`] that has won the election of `term`.
    fn leading(voters: u64, term: Term, log: &[Term]) -> Self {
        let mut member = Self::of(voters, term - 1, log);
        member.campaign();
        for voter in 2..=voters / 2 + 1 {
            member.receive(voter, RaftMessage::Vote { term, granted: true });
        }
        assert_eq!((member.raft.role(), member.raft.term()), (RaftRole::Leader, term));
        member
    }

    fn receive(&mut self, from: u64, message: RaftMessage) -> Vec<String> {
        self.call(|raft, now, out| raft.receive(now, NodeId(from), message, out))
    }

    fn request(&mut self, request: RaftRequest) -> Vec<String> {
        self.requests += 1;
        let id = RequestId(self.requests);
        self.call(|raft, now, out| raft.request(now, id, request, out))
    }

    fn propose(&mut self, command: &str) -> Vec<String> {
        self.request(RaftRequest::Propose {
            commands: CommandBatch::new([command]),
            deadline: Instant::NEVER,
        })
    }

    fn change(&mut self, changes: Vec<MembershipChange>) -> Vec<String> {
        self.request(RaftRequest::Change { changes, deadline: Instant::NEVER })
    }

    /// Fires the timer when it is due. If the member only postpones the timer, it fires again.
    fn fire(&mut self, timer: RaftTimer) -> Vec<String> {
        for _ in 0..3 {
            let at = self.alarms.remove(&timer).expect("the alarm was set");
            self.now = self.now.max(at);
            let effects = self.call(|raft, now, out| raft.expire(now, timer, out));
            if !effects.is_empty() {
                return effects;
            }
        }
        Vec::new()
    }

    /// Starts a campaign and delivers the member's vote for itself.
    fn campaign(&mut self) -> Vec<String> {
        let effects = self.fire(RaftTimer::Election);
        let term = self.raft.term();
        self.receive(1, RaftMessage::Vote { term, granted: true });
        effects
    }

    fn call(&mut self, give: impl FnOnce(&mut Raft, Instant, &mut Outbox<Raft>)) -> Vec<String> {
        let mut out = Outbox::new();
        give(&mut self.raft, self.now, &mut out);
        self.raft.flush(self.now, &mut out);
        out.drain().filter_map(|effect| self.note(effect)).collect()
    }

    fn note(&mut self, effect: Effect<Raft>) -> Option<String> {
        Some(match effect {
            Effect::Send(to, message) => format!("→{to} {message}"),
            Effect::SendAfterSync(to, message) => format!("⇒{to} {message}"),
            Effect::Persist(record) => format!("Persist {record}"),
            Effect::Checkpoint(record) => record.to_string(),
            Effect::Answer(id, Ok(answer)) => format!("Answer r{id} {answer}"),
            Effect::Answer(id, Err(error)) => format!("Answer r{id} error: {error}"),
            Effect::Notify(event) => event.to_string(),
            Effect::Set(timer, at) => {
                self.alarms.insert(timer, at);
                return None;
            }
            Effect::Cancel(timer) => {
                self.alarms.remove(&timer);
                return None;
            }
        })
    }
}

/// Returns settings without pre-vote, which the thesis introduces only in §9.6.
fn settings() -> RaftSettings {
    RaftSettings { pre_vote: false, election_timeout: ELECTION, ..RaftSettings::default() }
}

const fn at(term: Term, index: u64) -> Position {
    Position { term, index }
}

fn entries(first: u64, terms: &[Term]) -> Entries {
    let run = |(offset, term): (usize, &Term)| {
        let first = first + offset as u64;
        Arc::new(Run {
            term: *term,
            first,
            payload: RunPayload::Commands(CommandBatch::new([format!("{term}/{first}")])),
        })
    };
    terms.iter().enumerate().map(run).collect()
}

/// Returns an `Append` message whose entries have these terms and follow `previous`.
fn append(term: Term, previous: Position, commit: u64, terms: &[Term]) -> RaftMessage {
    let entries = entries(previous.index + 1, terms);
    RaftMessage::Append { term, previous, commit, matched: 0, joined: 0, beat: None, entries }
}

fn beat(term: Term, previous: Position, commit: u64) -> RaftMessage {
    let beat = Some(Heartbeat { round: 1, sent: Instant::ZERO });
    RaftMessage::Append {
        term,
        previous,
        commit,
        matched: previous.index,
        joined: 0,
        beat,
        entries: Entries::new(),
    }
}

const fn request_vote(term: Term, last: Position) -> RaftMessage {
    RaftMessage::RequestVote { term, last, transfer: None }
}

fn nothing() -> Vec<String> {
    Vec::new()
}

/// Recovery from lost log entries. The thesis assumes that disks lose nothing; see Alagappan and others,
/// "Protocol-Aware Recovery", FAST 2018.
mod lost_entries {
    use super::*;

    /// Returns a member that has two entries, and has learned from its leader that it once acknowledged five.
    fn with_lost_entries(settings: RaftSettings) -> Member {
        let mut member = Member::with(settings, 3, 1, &[1, 1], 1);
        member.receive(2, beat(1, at(1, 5), 5));
        member.now = member.now + ELECTION;
        member
    }

    fn votes_for(mut member: Member, last: Position) -> bool {
        member.receive(3, request_vote(3, last));
        member.raft.promised().hard.vote.is_some()
    }

    #[test]
    fn the_member_votes_only_for_a_log_that_has_them() {
        for (last, granted) in [(at(1, 2), false), (at(1, 4), false), (at(1, 5), true), (at(2, 3), true)] {
            assert_eq!(votes_for(with_lost_entries(settings()), last), granted, "{last}");
        }
    }

    #[test]
    fn the_member_campaigns_only_when_it_has_caught_up() {
        for repair in [append(1, at(1, 2), 5, &[1, 1, 1]), append(2, at(1, 2), 2, &[2])] {
            let mut member = with_lost_entries(settings());
            assert_eq!(member.fire(RaftTimer::Election), nothing());
            member.receive(2, repair);
            member.campaign();
            assert_eq!(member.raft.role(), RaftRole::Candidate);
        }
    }

    #[cfg(feature = "mutants")]
    #[test]
    fn a_member_that_forgets_them_elects_a_log_without_them() {
        let mutant = Some(coterie_core::raft::RaftMutant::LostEntriesAreForgotten);
        assert!(votes_for(with_lost_entries(RaftSettings { mutant, ..settings() }), at(1, 2)));
    }
}

mod terms {
    use super::*;

    /// §3.3: "if one server's current term is smaller than the other's, then it updates its current term".
    #[test]
    fn a_later_term_is_adopted_and_persisted() {
        let mut member = Member::of(3, 1, &[1]);
        assert_eq!(
            member.receive(2, beat(4, at(1, 1), 0)),
            [
                "→2 HeartbeatResponse term=4 beat=1@0ms",
                "Persist HardState term=4",
                "Role Follower term=4 leader=2"
            ]
        );
    }

    /// §3.3: "If a candidate or leader discovers that its term is out of date, it immediately reverts to
    /// follower".
    #[test]
    fn a_later_term_deposes_a_candidate_and_a_leader() {
        let refused = RaftMessage::Vote { term: 9, granted: false };
        let mut candidate = Member::of(3, 1, &[1]);
        candidate.campaign();
        assert_eq!(candidate.receive(2, refused), ["Persist HardState term=9", "Role Follower term=9"]);

        let mut leader = Member::leading(3, 2, &[1]);
        let response = RaftMessage::HeartbeatResponse {
            term: 9,
            beat: Heartbeat { round: 1, sent: Instant::ZERO },
            lease: false,
        };
        assert_eq!(leader.receive(2, response), ["Persist HardState term=9", "Role Follower term=9"]);
    }

    /// §3.3: "If a server receives a request with a stale term number, it rejects the request".
    #[test]
    fn a_stale_term_is_rejected_with_the_current_term() {
        let mut member = Member::of(3, 5, &[1]);
        assert_eq!(member.receive(2, beat(4, at(1, 1), 1)), ["→2 HeartbeatResponse term=5 beat=1@0ms"]);
        assert_eq!(member.receive(2, request_vote(4, at(3, 9))), ["→2 Vote term=5 refused"]);
        assert_eq!(
            member.receive(2, append(4, at(1, 1), 0, &[4])),
            ["→2 HeartbeatResponse term=5 beat=0@0ms"]
        );
        assert_eq!(member.raft.last(), at(1, 1));
    }
}

mod elections {
    use super::*;

    /// §3.4: "it increments its current term and transitions to candidate state. It then votes for itself and
    /// issues `RequestVote` RPCs". The requests wait until the member's own vote is durable.
    #[test]
    fn begin_with_a_self_vote_in_a_new_term() {
        let mut member = Member::of(3, 1, &[1]);
        assert_eq!(
            member.fire(RaftTimer::Election),
            [
                "Persist HardState term=2 vote=1",
                "⇒2 RequestVote term=2 last=1/1",
                "⇒3 RequestVote term=2 last=1/1",
                "⇒1 Vote term=2 granted",
                "Role Candidate term=2",
            ]
        );
    }

    /// §3.4: "election timeouts are chosen randomly from a fixed interval".
    #[test]
    fn begin_after_a_random_wait_of_one_to_two_timeouts() {
        let waits: BTreeSet<Instant> = (0..100)
            .map(|seed| Member::with(settings(), 3, 1, &[1], seed).alarms[&RaftTimer::Election])
            .collect();
        assert!(waits.len() > 90, "{} different of 100", waits.len());
        let (least, most) = (Instant::ZERO + ELECTION, Instant::ZERO + ELECTION * 2);
        assert!(waits.iter().all(|&wait| wait >= least && wait < most), "{waits:?}");
        // ... and the whole interval is used.
        assert!(*waits.first().expect("some") < least + ELECTION / 10);
        assert!(*waits.last().expect("some") + ELECTION / 10 > most);
    }

    /// §3.4: "Each server will vote for at most one candidate in a given term, on a first-come-first-served
    /// basis".
    #[test]
    fn grant_one_vote_per_term() {
        let mut member = Member::of(3, 1, &[1]);
        assert_eq!(
            member.receive(2, request_vote(2, at(1, 1))),
            ["Persist HardState term=2 vote=2", "⇒2 Vote term=2 granted", "Role Follower term=2"]
        );
        assert_eq!(member.receive(3, request_vote(2, at(1, 1))), ["→3 Vote term=2 refused"]);
        // The same candidate may ask again, since the answer may have been lost.
        assert_eq!(member.receive(2, request_vote(2, at(1, 1))), ["⇒2 Vote term=2 granted"]);
    }

    /// §3.4: "A candidate wins an election if it receives votes from a majority of the servers in the full
    /// cluster for the same term."
    #[test]
    fn are_won_only_by_a_majority() {
        let mut member = Member::of(5, 1, &[1]);
        member.campaign();
        let vote = |term| RaftMessage::Vote { term, granted: true };
        assert_eq!(member.receive(2, vote(2)), nothing());
        assert_eq!(member.receive(2, vote(2)), nothing(), "the same vote twice");
        assert_eq!(member.receive(3, vote(1)), nothing(), "a vote of an earlier term");
        assert_eq!(member.receive(9, vote(2)), nothing(), "the vote of a stranger");
        assert_eq!(member.raft.role(), RaftRole::Candidate);
        member.receive(4, vote(2));
        assert_eq!(member.raft.role(), RaftRole::Leader);
    }

    /// §3.4: a candidate counts its own vote only once that vote is durable.
    #[test]
    fn wait_until_the_self_vote_is_durable() {
        let mut member = Member::of(3, 1, &[1]);
        member.fire(RaftTimer::Election);
        assert_eq!(member.receive(2, RaftMessage::Vote { term: 2, granted: true }), nothing());
        member.receive(1, RaftMessage::Vote { term: 2, granted: true });
        assert_eq!(member.raft.role(), RaftRole::Leader);
    }

    /// §3.4: "Once a candidate wins an election, it becomes leader. It then sends heartbeat messages to all
    /// of the other servers". §6.4: it also appends a blank entry.
    #[test]
    fn make_the_winner_send_a_blank_entry_to_all() {
        let mut member = Member::of(3, 1, &[1]);
        member.campaign();
        assert_eq!(
            member.receive(2, RaftMessage::Vote { term: 2, granted: true }),
            [
                "Persist Append [2/2 no-op]",
                "→2 Append term=2 previous=1/1 commit=0 beat=1@MS [2/2 no-op]",
                "→3 Append term=2 previous=1/1 commit=0 beat=1@MS [2/2 no-op]",
                "Role Leader term=2 leader=1",
                "⇒1 Stored term=2 last=2",
            ]
            .map(|line| line.replace("@MS", &format!("@{}ms", member.now.as_nanos() as f64 / 1e6)))
        );
    }

    /// §3.4: "If the leader's term is at least as large as the candidate's current term, then the candidate
    /// recognizes the leader as legitimate and returns to follower state. If the term is smaller [it]
    /// continues in candidate state."
    #[test]
    fn end_for_a_candidate_that_hears_from_the_winner() {
        let mut member = Member::of(3, 1, &[1]);
        member.campaign();
        member.receive(2, beat(1, at(1, 1), 0));
        assert_eq!(member.raft.role(), RaftRole::Candidate);
        member.receive(2, beat(2, at(1, 1), 0));
        assert_eq!((member.raft.role(), member.raft.leader()), (RaftRole::Follower, Some(NodeId(2))));
    }

    /// §3.4: "each candidate will time out and start a new election by incrementing its term".
    #[test]
    fn without_a_winner_are_repeated_in_a_later_term() {
        let mut member = Member::of(3, 1, &[1]);
        member.campaign();
        let again = member.campaign();
        assert_eq!(again[0], "Persist HardState term=3 vote=1");
        assert_eq!(member.raft.role(), RaftRole::Candidate);
    }
}

mod replication {
    use super::*;

    /// §3.5: "The leader appends the command to its log as a new entry, then issues `AppendEntries` RPCs in
    /// parallel".
    #[test]
    fn sends_entries_before_the_leader_has_synced_them() {
        let mut leader = Member::leading(3, 2, &[1]);
        for peer in [2, 3] {
            leader.receive(peer, RaftMessage::Appended { term: 2, matched: 2, joined: 0 });
        }
        assert_eq!(
            leader.propose("x"),
            [
                "Persist Append [2/3 \"x\"]",
                "⇒1 Stored term=2 last=3",
                "→2 Append term=2 previous=2/2 commit=2 matched=2 [2/3 \"x\"]",
                "→3 Append term=2 previous=2/2 commit=2 matched=2 [2/3 \"x\"]",
            ]
        );
    }

    /// §3.5: "A log entry is committed once the leader that created the entry has replicated it on a
    /// majority".
    #[test]
    fn commits_and_answers_once_a_majority_has_the_entry() {
        let mut leader = Member::leading(5, 2, &[1]);
        leader.propose("x");
        for peer in [2, 3, 4, 5] {
            leader.receive(peer, RaftMessage::Appended { term: 2, matched: 2, joined: 0 });
        }
        leader.receive(2, RaftMessage::Appended { term: 2, matched: 3, joined: 0 });
        assert_eq!(leader.raft.commit(), 2);
        leader.receive(3, RaftMessage::Appended { term: 2, matched: 3, joined: 0 });
        assert_eq!(leader.raft.commit(), 2, "its own disk has not answered");
        let effects = leader.receive(1, RaftMessage::Stored { term: 2, last: 3 });
        assert_eq!(leader.raft.commit(), 3);
        assert!(effects.contains(&"Committed [2/3 \"x\"]".to_owned()), "{effects:?}");
        assert!(effects.contains(&"Answer r1 Committed 2/3".to_owned()), "{effects:?}");
    }

    /// §3.5: "If the follower does not find an entry in its log with the same index and term, then it
    /// refuses".
    #[test]
    fn is_refused_without_the_preceding_entry() {
        let mut member = Member::of(3, 3, &[1, 1, 2]);
        assert_eq!(
            member.receive(2, append(3, at(3, 5), 0, &[3])),
            ["→2 Rejected term=3 previous=5 hint=2/3", "Role Follower term=3 leader=2"]
        );
        // The member's entry at index 3 has term 2. The hint skips all entries of that term, because the
        // leader's entries up to there have at most term 1.
        assert_eq!(
            member.receive(2, append(3, at(1, 3), 0, &[3])),
            ["→2 Rejected term=3 previous=3 hint=1/2"]
        );
    }

    /// §3.5: "conflicting entries in follower logs will be overwritten with entries from the leader's log".
    #[test]
    fn overwrites_conflicting_entries_in_one_record() {
        let mut member = Member::of(3, 3, &[1, 1, 2, 2, 2]);
        assert_eq!(
            member.receive(2, append(3, at(1, 2), 0, &[3])),
            ["Persist Append [3/3 \"3/3\"]", "Role Follower term=3 leader=2", "⇒2 Appended term=3 matched=3"]
        );
        assert_eq!(member.raft.last(), at(3, 3));
    }

    /// Figure 3.1: "If an existing entry conflicts with a new one (same index but different terms), delete"
    /// it. Without a conflict, an append that ends before the log does deletes nothing.
    #[test]
    fn never_truncates_matching_entries() {
        let mut member = Member::of(3, 3, &[1, 1, 3, 3]);
        assert_eq!(
            member.receive(2, append(3, at(1, 1), 0, &[1])),
            ["Role Follower term=3 leader=2", "⇒2 Appended term=3 matched=2"]
        );
        assert_eq!(member.raft.last(), at(3, 4));
    }

    /// Figure 3.1: "set commitIndex = min(leaderCommit, index of last new entry)".
    #[test]
    fn commits_only_up_to_the_last_entry_received() {
        let mut member = Member::of(3, 2, &[1, 1, 1]);
        let effects = member.receive(2, append(2, at(1, 1), 9, &[1]));
        assert_eq!(member.raft.commit(), 2, "entry 3 may be another than the leader's");
        assert!(effects.contains(&"Committed [1/1 \"1/1\", 1/2 \"1/2\"]".to_owned()), "{effects:?}");
    }

    /// §3.5: "the leader decrements nextIndex and retries". The follower's hint says up to where the logs may
    /// agree, and the leader continues from there.
    #[test]
    fn is_retried_where_the_logs_may_agree() {
        let mut leader = Member::leading(3, 4, &[1, 1, 3, 3]);
        let rejected = RaftMessage::Rejected { term: 4, previous: 4, hint: at(2, 4), joined: 0, beat: None };
        assert_eq!(
            leader.receive(2, rejected),
            ["→2 Append term=4 previous=1/2 commit=0 [3/3 \"3/3\", 3/4 \"3/4\", 4/5 no-op]"]
        );
    }

    /// §3.7: "Raft RPCs have the same effect if repeated": nothing is written twice, and the append is
    /// acknowledged again.
    #[test]
    fn is_idempotent() {
        let mut member = Member::of(3, 2, &[1]);
        member.receive(2, append(2, at(1, 1), 0, &[2]));
        assert_eq!(member.receive(2, append(2, at(1, 1), 0, &[2])), ["⇒2 Appended term=2 matched=2"]);
    }

    /// §3.5: "a leader never overwrites or deletes entries in its log".
    #[test]
    fn never_overwrites_the_log_of_a_leader() {
        let mut leader = Member::leading(3, 2, &[1]);
        assert_eq!(leader.receive(2, append(2, at(1, 1), 0, &[2])), nothing());
        assert_eq!(leader.raft.last(), at(2, 2));
    }
}

mod safety {
    use super::*;

    /// §3.6.1: "If the logs have last entries with different terms, then the log with the later term is more
    /// up-to-date. If the logs end with the same term, then whichever log is longer is more up-to-date."
    #[test]
    fn votes_go_to_logs_that_are_up_to_date() {
        let cases = [
            (at(3, 3), true),  // the same
            (at(3, 4), true),  // longer
            (at(4, 1), true),  // a later term, though shorter
            (at(3, 2), false), // shorter
            (at(2, 9), false), // an earlier term, though longer
        ];
        for (last, granted) in cases {
            let mut member = Member::of(3, 4, &[1, 2, 3]);
            let effects = member.receive(2, request_vote(5, last));
            assert_eq!(
                effects.contains(&"⇒2 Vote term=5 granted".to_owned()),
                granted,
                "{last}: {effects:?}"
            );
            assert_eq!(member.raft.term(), 5, "the term is adopted either way");
        }
    }

    /// §3.6.2: "Raft never commits log entries from previous terms by counting replicas". Once an entry of
    /// the leader's own term is committed, "all prior entries are committed indirectly".
    #[test]
    fn entries_of_earlier_terms_commit_only_with_one_of_the_current_term() {
        let mut leader = Member::leading(3, 4, &[1, 2]);
        leader.receive(1, RaftMessage::Stored { term: 4, last: 3 });
        leader.receive(2, RaftMessage::Appended { term: 4, matched: 2, joined: 0 });
        assert_eq!(leader.raft.commit(), 0);
        leader.receive(2, RaftMessage::Appended { term: 4, matched: 3, joined: 0 });
        assert_eq!(leader.raft.commit(), 3);
    }

    /// §3.8: term, vote and log "must be persisted before responding". A restarted member does not vote again
    /// in the term.
    #[test]
    fn a_vote_survives_a_restart() {
        let mut member = Member::of(3, 1, &[1]);
        member.receive(2, request_vote(2, at(1, 1)));
        let hard = member.raft.promised().hard;
        assert_eq!(hard, HardState { term: 2, vote: Some(NodeId(2)) });
        let mut again = Raft::new(NodeId(1), settings()).expect("valid");
        let mut out = Outbox::new();
        let membership = RaftRecord::Append(Entries::one(Run {
            term: 0,
            first: 1,
            payload: RunPayload::Membership(Arc::new(Membership::of([NodeId(1), NodeId(2), NodeId(3)]))),
        }));
        again.start(Instant::ZERO, Random::new(9), vec![membership, RaftRecord::HardState(hard)], &mut out);
        again.receive(Instant::ZERO, NodeId(3), request_vote(2, at(1, 1)), &mut out);
        let granted = |effect: &Effect<Raft>| matches!(effect, Effect::SendAfterSync(..));
        assert!(!out.as_slice().iter().any(granted), "{out:?}");
    }

    /// §3.9: "broadcastTime ≪ electionTimeout": settings that violate this are refused.
    #[test]
    fn timeouts_shorter_than_two_heartbeats_are_refused() {
        let short = RaftSettings { election_timeout: Duration::from_millis(90), ..RaftSettings::default() };
        assert!(Raft::new(NodeId(1), short).is_err_and(|invalid| invalid.setting == "election_timeout"));
    }

    /// §3.9: a follower that receives heartbeats of its leader does not campaign.
    #[test]
    fn heartbeats_postpone_elections() {
        let mut member = Member::of(3, 1, &[1]);
        for _ in 0..100 {
            member.now = member.now + Duration::from_millis(50);
            member.receive(2, beat(1, at(1, 1), 0));
            if member.alarms.get(&RaftTimer::Election).is_some_and(|at| *at <= member.now) {
                member.alarms.remove(&RaftTimer::Election);
                assert_eq!(
                    member.call(|raft, now, out| raft.expire(now, RaftTimer::Election, out)),
                    nothing()
                );
            }
        }
        assert_eq!((member.raft.role(), member.raft.term()), (RaftRole::Follower, 1));
    }
}

mod transfers {
    use super::*;

    fn ready() -> Member {
        let mut leader = Member::leading(3, 2, &[1]);
        leader.receive(1, RaftMessage::Stored { term: 2, last: 2 });
        leader.receive(2, RaftMessage::Appended { term: 2, matched: 2, joined: 0 });
        leader
    }

    /// §3.10: "The prior leader stops accepting new client requests", "sends a `TimeoutNow` request to the
    /// target".
    #[test]
    fn stop_proposals_and_tell_the_target_to_campaign() {
        let mut leader = ready();
        let effects = leader.request(RaftRequest::Transfer { to: NodeId(2) });
        assert!(effects.contains(&"→2 TimeoutNow term=2 round=1".to_owned()), "{effects:?}");
        assert_eq!(leader.propose("x"), ["Answer r2 error: the leadership is being transferred to 2"]);
    }

    /// §3.10: "The prior leader fully updates the target server's log to match its own log" first.
    #[test]
    fn wait_until_the_target_has_the_whole_log() {
        let mut leader = ready();
        let effects = leader.request(RaftRequest::Transfer { to: NodeId(3) });
        assert!(!effects.iter().any(|line| line.contains("TimeoutNow")), "{effects:?}");
        let effects = leader.receive(3, RaftMessage::Appended { term: 2, matched: 2, joined: 0 });
        assert!(effects.contains(&"→3 TimeoutNow term=2 round=1".to_owned()), "{effects:?}");
    }

    /// §3.10: "This request has the same effect as the target server's election timer firing". The target
    /// campaigns without a pre-vote, which the other members would refuse while they hear a leader.
    #[test]
    fn let_the_target_campaign_at_once() {
        let mut member = Member::with(RaftSettings { pre_vote: true, ..settings() }, 3, 2, &[1], 1);
        member.receive(2, beat(2, at(1, 1), 0));
        assert_eq!(
            member.receive(2, RaftMessage::TimeoutNow { term: 2, round: 1 })[..2],
            ["Persist HardState term=3 vote=1", "⇒2 RequestVote term=3 last=1/1 transfer=2:1"]
        );
        // Only the leader can make a member campaign.
        let mut member = Member::of(3, 2, &[1]);
        member.receive(2, beat(2, at(1, 1), 0));
        assert_eq!(member.receive(3, RaftMessage::TimeoutNow { term: 2, round: 1 }), nothing());
    }

    /// With slow disks, the target begins its term long before it is elected. The old leader must wait for an
    /// election timeout before it campaigns again, or it would take the leadership back.
    #[test]
    fn give_the_target_an_election_timeout_to_win() {
        let settings = RaftSettings { pre_vote: true, ..settings() };
        let mut leader = Member::with(settings, 3, 1, &[1], 1);
        leader.fire(RaftTimer::Election);
        leader.receive(2, RaftMessage::PreVote { term: 2, granted: true });
        for voter in [1, 2] {
            leader.receive(voter, RaftMessage::Vote { term: 2, granted: true });
        }
        assert_eq!(leader.raft.role(), RaftRole::Leader);
        leader.receive(1, RaftMessage::Stored { term: 2, last: 2 });
        leader.receive(2, RaftMessage::Appended { term: 2, matched: 2, joined: 0 });
        leader.request(RaftRequest::Transfer { to: NodeId(2) });
        leader.receive(
            2,
            RaftMessage::HeartbeatResponse {
                term: 3,
                beat: Heartbeat { round: 0, sent: Instant::ZERO },
                lease: false,
            },
        );
        assert_eq!((leader.raft.role(), leader.raft.term()), (RaftRole::Follower, 3));
        let deposed = leader.now;
        leader.fire(RaftTimer::Election);
        assert!(leader.now - deposed >= ELECTION);
    }

    /// §3.10: "If leadership transfer does not complete after about an election timeout, the prior leader
    /// aborts the transfer and resumes accepting client requests."
    #[test]
    fn abort_after_an_election_timeout() {
        let mut leader = ready();
        leader.request(RaftRequest::Transfer { to: NodeId(3) });
        let begun = leader.now;
        assert_eq!(leader.fire(RaftTimer::Transfer), ["Answer r1 error: the request timed out"]);
        assert_eq!(leader.now - begun, ELECTION);
        assert_eq!(leader.propose("x")[0], "Persist Append [2/3 \"x\"]");
    }
}

mod memberships {
    use super::*;

    fn ready(voters: u64) -> Member {
        let mut leader = Member::leading(voters, 2, &[1]);
        leader.receive(1, RaftMessage::Stored { term: 2, last: 2 });
        for peer in 2..=voters {
            leader.receive(peer, RaftMessage::Appended { term: 2, matched: 2, joined: 0 });
        }
        leader
    }

    /// §4.1: "The new configuration takes effect on each server as soon as it is added to that server's log".
    #[test]
    fn are_effective_as_soon_as_they_are_in_the_log() {
        let mut leader = ready(3);
        let effects = leader.change(vec![MembershipChange::AddVoter(NodeId(4), 1)]);
        assert_eq!(
            effects[..2],
            ["Persist Append [2/3 {1 2 3 4}-{1 2 3}]", "Membership 3 {1 2 3 4}-{1 2 3}"]
        );
        assert!(effects.iter().any(|line| line.starts_with("→4 Append")), "{effects:?}");
    }

    /// §4.1: "a server must be prepared to fall back to the previous configuration in its log" when the log
    /// is truncated.
    #[test]
    fn fall_back_when_their_entry_is_overwritten() {
        let mut leader = ready(3);
        leader.change(vec![MembershipChange::Remove(NodeId(3))]);
        let effects = leader.receive(2, append(3, at(2, 2), 2, &[3]));
        assert!(effects.contains(&"Membership 0 {1 2 3}".to_owned()), "{effects:?}");
    }

    /// §4.1: "no further changes may begin until the previous change has completed". Nor may a change begin
    /// before an entry of the leader's own term is committed (the correction of 2015).
    #[test]
    fn change_one_at_a_time() {
        let refusal = "error: another change of the membership is under way";
        let mut leader = ready(3);
        leader.change(vec![MembershipChange::AddVoter(NodeId(4), 1)]);
        assert_eq!(
            leader.change(vec![MembershipChange::Remove(NodeId(2))]),
            [format!("Answer r2 {refusal}")]
        );
        let mut fresh = Member::leading(3, 2, &[1]);
        assert_eq!(fresh.change(vec![MembershipChange::Remove(NodeId(2))]), [format!("Answer r1 {refusal}")]);
    }

    /// §4.3: "Agreement (for elections and entry commitment) requires majorities from both the old and new
    /// configurations". Then the leader ends the joint membership without being asked.
    #[test]
    fn decide_with_both_majorities_while_joint() {
        let mut leader = ready(3);
        leader
            .change(vec![MembershipChange::AddVoter(NodeId(4), 1), MembershipChange::AddVoter(NodeId(5), 1)]);
        leader.receive(1, RaftMessage::Stored { term: 2, last: 3 });
        for peer in [4, 5] {
            leader.receive(peer, RaftMessage::Appended { term: 2, matched: 3, joined: 3 });
        }
        assert_eq!(leader.raft.commit(), 2, "three of five new ones, one of three old ones");
        let effects = leader.receive(2, RaftMessage::Appended { term: 2, matched: 3, joined: 0 });
        assert_eq!(effects[0], "Persist Append [2/4 {1 2 3 4 5}]");
        assert_eq!(leader.raft.commit(), 3);
    }

    /// §4.2.1: a learner "does not count toward majorities". A learner that lacks entries cannot be promoted.
    #[test]
    fn promote_learners_that_have_caught_up() {
        let mut leader = ready(3);
        leader.change(vec![MembershipChange::AddLearner(NodeId(4))]);
        for (peer, joined) in [(1, 0), (2, 0), (3, 0)] {
            let message = |last| match peer {
                1 => RaftMessage::Stored { term: 2, last },
                _ => RaftMessage::Appended { term: 2, matched: last, joined },
            };
            leader.receive(peer, message(3));
            leader.receive(peer, message(4));
        }
        leader.receive(1, RaftMessage::Stored { term: 2, last: 4 });
        leader.receive(2, RaftMessage::Appended { term: 2, matched: 4, joined: 0 });
        assert_eq!(leader.raft.commit(), 4);
        let refused = leader.change(vec![MembershipChange::AddVoter(NodeId(4), 1)]);
        assert_eq!(refused, ["Answer r2 error: 4 lacks 4 entries; wait until it has caught up"]);
        leader.receive(4, RaftMessage::Appended { term: 2, matched: 4, joined: 3 });
        let effects = leader.change(vec![MembershipChange::AddVoter(NodeId(4), 1)]);
        assert_eq!(effects[0], "Persist Append [2/5 {1 2 3 4}-{1 2 3}]");
    }

    /// §4.2.2: a leader that is removed "manages a cluster that does not include itself; it replicates log
    /// entries but does not count itself in majorities".
    #[test]
    fn that_remove_the_leader_do_not_count_it() {
        let mut leader = ready(3);
        leader.change(vec![MembershipChange::Remove(NodeId(1))]);
        leader.receive(1, RaftMessage::Stored { term: 2, last: 3 });
        leader.receive(2, RaftMessage::Appended { term: 2, matched: 3, joined: 0 });
        assert_eq!(leader.raft.commit(), 2, "one of the two new ones");
        leader.receive(3, RaftMessage::Appended { term: 2, matched: 3, joined: 0 });
        assert_eq!(leader.raft.commit(), 3);
        leader.receive(2, RaftMessage::Appended { term: 2, matched: 4, joined: 0 });
        let effects = leader.receive(3, RaftMessage::Appended { term: 2, matched: 4, joined: 0 });
        assert!(effects.contains(&"Answer r1 Changed 4".to_owned()), "{effects:?}");
        assert_eq!(leader.raft.role(), RaftRole::Follower, "§4.2.2: it steps down once that is committed");
    }

    /// §4.2.3: "if a server receives a `RequestVote` request within the minimum election timeout of hearing
    /// from a current leader, it does not update its term or grant its vote".
    #[test]
    fn are_not_disrupted_by_removed_members() {
        let mut member = Member::of(3, 1, &[1]);
        member.receive(2, beat(1, at(1, 1), 0));
        member.now = member.now + ELECTION * 9 / 10;
        assert_eq!(member.receive(3, request_vote(7, at(1, 1))), nothing());
        member.now = member.now + ELECTION / 5;
        assert!(member.receive(3, request_vote(7, at(1, 1))).contains(&"⇒3 Vote term=7 granted".to_owned()));
    }

    /// §4.2.3: a leader that a quorum answers ignores the requests for votes too.
    #[test]
    fn keep_their_leader_despite_vote_requests() {
        let mut leader = ready(3);
        assert_eq!(leader.receive(3, request_vote(7, at(9, 9))), nothing());
        assert_eq!((leader.raft.role(), leader.raft.term()), (RaftRole::Leader, 2));
    }
}

mod compaction {
    use super::*;

    fn install(term: Term, last: Position, data: &'static [u8]) -> RaftMessage {
        let membership = (0, Arc::new(Membership::of([NodeId(1), NodeId(2), NodeId(3)])));
        let id = SnapshotId { last, by: NodeId(2) };
        let snapshot = Arc::new(Snapshot { id, membership, length: data.len() as u64 });
        RaftMessage::Install { term, snapshot, offset: 0, data: data.into(), joined: 0 }
    }

    /// §5.1: "the follower [with a conflicting log] discards its entire log; it is all superseded by the
    /// snapshot".
    #[test]
    fn replaces_a_conflicting_log_with_the_snapshot() {
        let mut member = Member::of(3, 3, &[1, 1, 2, 2, 2]);
        assert_eq!(
            member.receive(2, install(3, at(3, 4), b"state")),
            ["Write 3/4@2(5) offset=0 data=\"state\"", "Role Follower term=3 leader=2"]
        );
        let id = SnapshotId { last: at(3, 4), by: NodeId(2) };
        assert_eq!(
            member.request(RaftRequest::Written { snapshot: id, offset: 5 }),
            [
                "Answer r1 Done",
                "Checkpoint cluster=0 id=1 term=3 snapshot=3/4@2(5) base=3/4 membership=0:{1 2 3}",
                "Install 3/4@2(5)",
                "Membership 0 {1 2 3}",
                "⇒2 Appended term=3 matched=4",
            ]
        );
        assert_eq!(member.raft.last(), at(3, 4));
    }

    /// §5.1: "If ... the follower receives a snapshot that describes a prefix of its log", the entries after
    /// it are "still valid and must be retained".
    #[test]
    fn keeps_a_log_that_extends_past_the_snapshot() {
        let mut member = Member::of(3, 3, &[1, 1, 3, 3]);
        let effects = member.receive(2, install(3, at(3, 3), b"state"));
        assert!(effects.contains(&"⇒2 Appended term=3 matched=3".to_owned()), "{effects:?}");
        assert!(!effects.iter().any(|line| line.starts_with("Write")), "{effects:?}");
        assert_eq!((member.raft.last(), member.raft.commit()), (at(3, 4), 3));
    }

    /// §5.1, when the log grows past the snapshot while that is being stored. The next leader does not know
    /// yet which entries are committed, and relies on those that this member has acknowledged.
    #[test]
    fn keeps_a_log_that_overtakes_the_snapshot() {
        let mut member = Member::of(3, 3, &[1, 1]);
        member.receive(2, install(3, at(3, 4), b"state"));
        let effects = member.receive(3, append(4, at(1, 2), 2, &[3, 3, 4]));
        assert!(effects.contains(&"⇒3 Appended term=4 matched=5".to_owned()), "{effects:?}");
        let id = SnapshotId { last: at(3, 4), by: NodeId(2) };
        let effects = member.request(RaftRequest::Written { snapshot: id, offset: 5 });
        assert_eq!((member.raft.last(), member.raft.commit()), (at(4, 5), 4));
        assert!(effects.contains(&"Discard 3/4@2".to_owned()), "{effects:?}");
    }

    /// Frequent snapshots waste disk bandwidth, so the log may grow as large as the last snapshot.
    #[test]
    fn waits_until_the_log_is_as_long_as_the_last_snapshot() {
        let settings = RaftSettings { snapshot_log_bytes: 1000, ..settings() };
        let mut member = Member::with(settings, 1, 1, &[1], 1);
        member.campaign();
        let mut counts = Vec::new();
        for length in [10_000, 100_000] {
            let count = (1..1000).find(|_| {
                member.propose(&"x".repeat(100));
                let stored = RaftMessage::Stored { term: member.raft.term(), last: member.raft.last().index };
                member.receive(1, stored).contains(&"MakeSnapshot".to_owned())
            });
            counts.push(count.expect("a snapshot is due"));
            let last = member.raft.commit();
            member.request(RaftRequest::Snapshotted { last, length });
        }
        assert!(counts[0] <= 10 && (50..=100).contains(&counts[1]), "{counts:?}");
    }

    /// §5.1 compacts the log once there is a snapshot. Before that, this implementation compacts only the
    /// copy in memory.
    #[test]
    fn frees_memory_and_a_follower_that_lost_its_log_gets_a_new_snapshot() {
        let settings = RaftSettings { snapshot_log_bytes: 1000, ..settings() };
        let mut leader = Member::with(settings, 3, 1, &[1], 1);
        leader.campaign();
        leader.receive(2, RaftMessage::Vote { term: 2, granted: true });
        let makes_snapshot = |effects: &[String]| effects.contains(&"MakeSnapshot".to_owned());
        for _ in 0..8 {
            leader.propose(&"x".repeat(100));
            let last = leader.raft.last().index;
            for peer in [2, 3] {
                leader.receive(peer, RaftMessage::Appended { term: 2, matched: last, joined: 0 });
            }
            assert!(!makes_snapshot(&leader.receive(1, RaftMessage::Stored { term: 2, last })));
        }
        assert_eq!((leader.raft.base().index, leader.raft.last().index), (8, 10));
        let (previous, hint) = (leader.raft.last().index, at(0, 0));
        let lost = RaftMessage::Rejected { term: 2, previous, hint, joined: 0, beat: None };
        assert!(makes_snapshot(&leader.receive(3, lost)));
        let effects = leader.request(RaftRequest::Snapshotted { last: previous, length: 10 });
        assert!(effects.iter().any(|line| line.starts_with("Read ")), "{effects:?}");
    }
}

mod clients {
    use super::*;

    fn read(lease: bool) -> RaftRequest {
        RaftRequest::Read { lease, deadline: Instant::NEVER }
    }

    fn heard(round: u64) -> RaftMessage {
        RaftMessage::HeartbeatResponse {
            term: 2,
            beat: Heartbeat { round, sent: Instant::ZERO },
            lease: false,
        }
    }

    /// §6.2: "a leader steps down if an election timeout elapses without a successful round of heartbeats to
    /// a majority".
    #[test]
    fn are_not_held_by_a_leader_that_has_lost_its_quorum() {
        let mut leader = Member::leading(3, 2, &[1]);
        let begun = leader.now;
        let effects = leader.fire(RaftTimer::Quorum);
        assert!(effects.contains(&"Role Follower term=2".to_owned()), "{effects:?}");
        assert!(leader.now - begun <= ELECTION * 2);
    }

    /// A large message can take longer than any timeout. Meanwhile the network reports that bytes are
    /// arriving.
    #[test]
    fn keep_their_leader_while_a_large_message_is_in_transit() {
        let mut leader = Member::leading(3, 2, &[1]);
        let mut follower = Member::of(3, 1, &[1]);
        follower.receive(2, beat(1, at(1, 1), 0));
        for member in [&mut leader, &mut follower] {
            let (role, until) = (member.raft.role(), member.now + ELECTION * 20);
            while member.now < until {
                member.now = member.now + ELECTION / 4;
                let now = member.now;
                let due = member.alarms.iter().find(|(_, at)| **at <= now).map(|(timer, _)| *timer);
                if let Some(timer) = due {
                    member.alarms.remove(&timer);
                    member.call(|raft, now, out| raft.expire(now, timer, out));
                }
                member.call(|raft, now, out| raft.heard(now, NodeId(2), out));
            }
            assert_eq!(member.raft.role(), role);
        }
        follower.fire(RaftTimer::Election);
        assert_ne!(follower.raft.role(), RaftRole::Follower, "nothing is heard any more");
    }

    /// §6.4: "the leader needs to make sure it has not been superseded by a newer leader of which it is
    /// unaware". It waits for a round of heartbeats that began after the read arrived.
    #[test]
    fn read_only_after_a_quorum_has_confirmed_the_leader() {
        let mut leader = Member::leading(3, 2, &[1]);
        leader.receive(1, RaftMessage::Stored { term: 2, last: 2 });
        leader.receive(2, RaftMessage::Appended { term: 2, matched: 2, joined: 0 });
        let effects = leader.request(read(false));
        assert!(effects.iter().any(|line| line.contains("beat=2@")), "{effects:?}");
        assert_eq!(leader.receive(2, heard(1)), nothing(), "the answer to a question from before the read");
        assert_eq!(leader.receive(2, heard(2)), ["Answer r1 Read 2"]);
    }

    /// §6.4: a new leader "may not know which entries are committed", so it serves reads at the index of its
    /// first entry.
    #[test]
    fn of_a_new_leader_read_at_its_first_entry() {
        let mut leader = Member::leading(3, 2, &[1]);
        leader.request(read(false));
        assert_eq!(leader.raft.commit(), 0);
        assert!(leader.receive(2, heard(2)).contains(&"Answer r1 Read 2".to_owned()));
    }

    /// §6.4.1: without the lease setting, a lease read takes a round of heartbeats like any other read.
    #[test]
    fn read_by_lease_only_if_leases_are_enabled() {
        let mut leader = Member::leading(3, 2, &[1]);
        leader.receive(1, RaftMessage::Stored { term: 2, last: 2 });
        leader.receive(2, RaftMessage::Appended { term: 2, matched: 2, joined: 0 });
        leader.receive(2, heard(1));
        assert!(!leader.request(read(true)).iter().any(|line| line.starts_with("Answer")));
    }
}

mod pre_vote {
    use super::*;

    fn with_pre_vote() -> RaftSettings {
        RaftSettings { pre_vote: true, ..settings() }
    }

    /// §9.6: "a candidate only increments its term if it first learns from a majority of the cluster that
    /// they would be willing to grant the candidate their votes".
    #[test]
    fn precedes_a_new_term() {
        let mut member = Member::with(with_pre_vote(), 5, 1, &[1], 1);
        let effects = member.fire(RaftTimer::Election);
        assert_eq!(effects[0], "→2 RequestPreVote term=2 last=1/1");
        assert_eq!(effects.last().map(String::as_str), Some("Role PreCandidate term=1"));
        let yes = RaftMessage::PreVote { term: 2, granted: true };
        assert_eq!(member.receive(2, yes.clone()), nothing());
        assert_eq!(member.receive(3, yes)[0], "Persist HardState term=2 vote=1");
    }

    /// §9.6: answering a pre-vote commits the voter to nothing: its term, vote and write-ahead log are
    /// unchanged.
    #[test]
    fn changes_nothing_at_the_voter() {
        let mut member = Member::with(with_pre_vote(), 3, 1, &[1], 1);
        let ask = RaftMessage::RequestPreVote { term: 9, last: at(1, 1) };
        assert_eq!(member.receive(2, ask.clone()), ["→2 PreVote term=9 granted"]);
        assert_eq!(member.receive(3, ask), ["→3 PreVote term=9 granted"]);
        assert_eq!(member.raft.promised().hard, HardState { term: 1, vote: None });
    }

    /// §9.6: granted "if the candidate's log is sufficiently up-to-date, and the voters have not received
    /// heartbeats from a valid leader for at least a baseline election timeout".
    #[test]
    fn is_refused_for_an_outdated_log_or_while_a_leader_is_active() {
        let mut member = Member::with(with_pre_vote(), 3, 2, &[1, 2], 1);
        let ask = |last| RaftMessage::RequestPreVote { term: 3, last };
        assert_eq!(member.receive(3, ask(at(1, 9))), ["→3 PreVote term=2 refused"]);
        member.receive(2, beat(2, at(2, 2), 0));
        assert_eq!(member.receive(3, ask(at(2, 2))), ["→3 PreVote term=2 refused"]);
        member.now = member.now + ELECTION;
        assert_eq!(member.receive(3, ask(at(2, 2))), ["→3 PreVote term=3 granted"]);
    }
    /// Returns whether a member campaigns although another candidate, which receives no answers, requests a
    /// pre-vote every 150 ms. The member's disk was stalled when it stored its last vote.
    fn campaigns_despite_one_way_candidate(settings: RaftSettings) -> bool {
        let mut member = Member::with(settings, 3, 1, &[1], 1);
        member.fire(RaftTimer::Election);
        member.receive(2, RaftMessage::PreVote { term: 2, granted: true });
        member.now = member.now + ELECTION * 10;
        member.receive(1, RaftMessage::Vote { term: 2, granted: true });
        let until = member.now + ELECTION * 30;
        while member.now < until {
            member.now = member.now + ELECTION / 2;
            if member.alarms.get(&RaftTimer::Election).is_some_and(|at| *at <= member.now) {
                member.alarms.remove(&RaftTimer::Election);
                member.call(|raft, now, out| raft.expire(now, RaftTimer::Election, out));
            }
            member.receive(3, RaftMessage::RequestPreVote { term: 3, last: at(1, 1) });
        }
        member.raft.role() == RaftRole::PreCandidate
    }

    #[test]
    fn of_a_candidate_that_receives_nothing_does_not_block_others() {
        assert!(campaigns_despite_one_way_candidate(with_pre_vote()));
        #[cfg(feature = "mutants")]
        {
            let mutant = Some(coterie_core::raft::RaftMutant::EveryPreVoteCountsAsAnElection);
            assert!(!campaigns_despite_one_way_candidate(RaftSettings { mutant, ..with_pre_vote() }));
        }
    }
}
