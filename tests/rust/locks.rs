//! Histories of fenced locks are checked in two ways, by their tokens and by a search. Both must agree.

use std::collections::BTreeMap;

use LockAction::{Acquire, AcquireRefused, Release, ReleaseRefused};
use coterie_core::base::random::Random;
use coterie_core::verification::check::linearizability::{
    Conflict, ConflictRole, Judge, Lock, LockAction, Model, NEVER, Operation, StateNumber, UnknownReason,
    Verdict,
};
use proptest::prelude::*;

/// A lock and its clients, which acquire, release and give up at random.
struct Simulated {
    random: Random,
    expires: bool,
    /// How many answers in a thousand are lost.
    unanswered: u64,
    holder: Option<u32>,
    token: u32,
    clients: Vec<Belief>,
    /// The number of acquires still to be made.
    acquires: usize,
    /// The scheduled events, ordered by time.
    queue: BTreeMap<(u64, u64), Event>,
    events: u64,
    operations: Vec<Operation<LockAction>>,
    /// The process that called each operation.
    processes: Vec<u32>,
}

#[derive(Clone, Copy, PartialEq)]
enum Belief {
    Nothing,
    Holds,
    MayHold,
}

#[derive(Clone, Copy)]
enum Event {
    Call(u32),
    /// An operation takes effect, or waits for the lock a limited number of times.
    Effect(usize, Waits),
    End(usize),
    GiveUp(usize),
}

#[derive(Clone, Copy)]
struct Waits {
    times: u64,
    /// Whether the client gets the answer.
    is_answered: bool,
}

impl Simulated {
    fn history(
        seed: u64,
        clients: u32,
        acquires: usize,
        unanswered: u64,
        expires: bool,
    ) -> Vec<Operation<LockAction>> {
        let mut simulated = Self {
            random: Random::new(seed),
            expires,
            unanswered,
            holder: None,
            token: 0,
            clients: vec![Belief::Nothing; clients as usize],
            acquires,
            queue: BTreeMap::new(),
            events: 0,
            operations: Vec::new(),
            processes: Vec::new(),
        };
        for client in 0..clients {
            simulated.schedule(0, 10, Event::Call(client));
        }
        let mut position = 0;
        while let Some(((now, _), event)) = simulated.queue.pop_first() {
            position += 1;
            simulated.handle(now, position, event);
        }
        simulated.operations
    }

    fn schedule(&mut self, now: u64, within: u64, event: Event) {
        self.events += 1;
        let at = now + 1 + self.random.below(within);
        self.queue.insert((at, self.events), event);
    }

    fn handle(&mut self, now: u64, position: u32, event: Event) {
        let (process, belief) = match event {
            Event::Call(process) => return self.call(now, position, process),
            Event::Effect(number, waits) => return self.effect(now, number, waits),
            Event::GiveUp(number) => (self.processes[number], Belief::MayHold),
            Event::End(number) => {
                self.operations[number].end = position;
                let belief = match self.operations[number].action {
                    Acquire { .. } => Belief::Holds,
                    // The process may itself hold the lock, through an acquire whose answer was lost.
                    AcquireRefused if self.random.below(2) == 0 => Belief::MayHold,
                    _ => Belief::Nothing,
                };
                (self.processes[number], belief)
            }
        };
        self.clients[process as usize] = belief;
        self.schedule(now, 10, Event::Call(process));
    }

    fn call(&mut self, now: u64, position: u32, process: u32) {
        let action = match self.clients[process as usize] {
            Belief::Nothing if self.acquires == 0 => return,
            Belief::Nothing => Acquire { process, token: None },
            _ => Release { process },
        };
        self.acquires -= usize::from(matches!(action, Acquire { .. }));
        let number = self.operations.len();
        self.operations.push(Operation { object: 0, action, call: position, end: NEVER });
        self.processes.push(process);
        let is_answered = self.random.below(1_000) >= self.unanswered;
        if !is_answered {
            self.schedule(now, 20, Event::GiveUp(number));
        }
        if is_answered || self.random.below(2) == 0 {
            let times = self.random.below(60);
            self.schedule(now, 15, Event::Effect(number, Waits { times, is_answered }));
        }
    }

    fn effect(&mut self, now: u64, number: usize, Waits { times, is_answered }: Waits) {
        let process = self.processes[number];
        let answer = match self.operations[number].action {
            Acquire { .. } if self.expires || self.holder.is_none() => {
                self.token += 1 + self.random.below(3) as u32;
                self.holder = Some(process);
                Acquire { process, token: Some(self.token) }
            }
            Acquire { .. } if times > 0 => {
                return self.schedule(now, 3, Event::Effect(number, Waits { times: times - 1, is_answered }));
            }
            Acquire { .. } => AcquireRefused,
            _ if self.holder == Some(process) => {
                self.holder = None;
                Release { process }
            }
            _ => ReleaseRefused { process },
        };
        if is_answered {
            self.operations[number].action = answer;
            self.schedule(now, 10, Event::End(number));
        }
    }
}

/// A lock model that is checked by search alone, without the shortcut through tokens.
#[derive(Clone)]
struct Searched(Lock);

impl Model for Searched {
    type Action = LockAction;

    fn initial(&mut self) -> StateNumber {
        self.0.initial()
    }

    fn step(&mut self, state: StateNumber, action: LockAction) -> Option<StateNumber> {
        self.0.step(state, action)
    }

    fn is_pure(&self, action: LockAction) -> bool {
        self.0.is_pure(action)
    }

    fn forget(&self, action: LockAction) -> Option<LockAction> {
        // Keep unanswered operations, so that the search itself must find out which are not needed.
        Lock::new(true, false).forget(action)
    }
}

/// The checker's memory limit, in bytes.
const MEMORY: usize = 1 << 30;

fn judge<M: Model>(model: M, operations: &[Operation<M::Action>]) -> (Verdict, Judge<M>) {
    let mut judge = Judge::new(model, operations.to_vec(), MEMORY);
    // No history in these tests needs more steps.
    for _ in 0..200 {
        if let Some(verdict) = judge.advance(100_000) {
            return (verdict, judge);
        }
    }
    (Verdict::Unknown(UnknownReason::Steps), judge)
}

/// Alters an answer, a token or a process.
fn mutate(operations: &mut [Operation<LockAction>], random: &mut Random) {
    let count = operations.len() as u64;
    let mut some = || random.below(count) as usize;
    let (one, other, kind) = (some(), some(), some() % 6);
    let token = |operation: Operation<_>| match operation.action {
        Acquire { token, .. } => token,
        _ => None,
    };
    let template = operations[other];
    let Operation { action, end, .. } = &mut operations[one];
    match action {
        _ if *end == NEVER => {}
        Acquire { token: own, .. } if kind == 0 => *own = token(template).or(*own),
        Acquire { .. } if kind == 1 => *action = AcquireRefused,
        Acquire { process, .. } | Release { process } | ReleaseRefused { process } if kind == 2 => {
            *process = 0;
        }
        Release { process } => *action = ReleaseRefused { process: *process },
        ReleaseRefused { process } => *action = Release { process: *process },
        _ if template.end != NEVER => *action = template.action,
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn the_token_check_agrees_with_the_search(
        (seed, clients, acquires) in (any::<u64>(), 2..4_u32, 2..8_usize),
        (unanswered, mutations, expires) in (0..500_u64, 0..3_u32, any::<bool>()),
    ) {
        let mut operations = Simulated::history(seed, clients, acquires, unanswered, expires);
        let mut random = Random::new(seed);
        (0..mutations).for_each(|_| mutate(&mut operations, &mut random));
        let lock = Lock::new(true, expires);
        let (searched, _) = judge(Searched(lock.clone()), &operations);
        prop_assert!(!matches!(searched, Verdict::Unknown(_)));
        prop_assert!(mutations > 0 || searched == Verdict::Linearizable, "it was a lock");
        if let Some(is_explained) = lock.by_values(&operations) {
            prop_assert_eq!(is_explained, searched == Verdict::Linearizable, "{:#?}", operations);
        }
    }
}

/// Measures how many histories are decided without a search, both correct and incorrect ones.
#[test]
fn few_lock_histories_need_a_search() {
    let mut counts = BTreeMap::<_, usize>::new();
    for seed in 0..2_000 {
        let mut operations = Simulated::history(seed, 4, 10, 100, false);
        if seed % 2 == 1 {
            mutate(&mut operations, &mut Random::new(seed));
        }
        let lock = Lock::new(true, false);
        let decided = lock.by_values(&operations);
        let is_right = judge(lock, &operations).0 == Verdict::Linearizable;
        *counts.entry((is_right, decided.is_some())).or_default() += 1;
    }
    println!("(right, decided): {counts:?}");
    let share = |right| {
        counts[&(right, true)] * 100
            / counts.iter().filter(|it| it.0.0 == right).map(|it| it.1).sum::<usize>()
    };
    assert!(share(true) >= 95 && share(false) >= 30, "{counts:?}");
}

/// Returns a long history of a lock with many clients.
fn long(seed: u64, expires: bool) -> Vec<Operation<LockAction>> {
    Simulated::history(seed, 8, 15_000, 10, expires)
}

/// Returns the smallest conflict in an incorrect history.
fn conflict(lock: &Lock, operations: &[Operation<LockAction>]) -> Vec<(Operation<LockAction>, ConflictRole)> {
    let (verdict, judge) = judge(lock.clone(), operations);
    let Verdict::Violation { position } = verdict else { panic!("{verdict:?}") };
    let (lock, part) = (judge.model().clone(), judge.part().to_vec());
    let mut conflict = Conflict::new(lock, part, position, MEMORY);
    while !conflict.advance(100_000) {}
    conflict.operations().collect()
}

/// Returns two known grants, of which the second was requested after the first had ended.
fn one_after_the_other(operations: &[Operation<LockAction>]) -> (usize, usize) {
    let is_granted =
        |it: &usize| operations[*it].is_known() && matches!(operations[*it].action, Acquire { .. });
    let middle = operations.len() / 2;
    let first = (middle..operations.len()).find(is_granted).expect("one is granted");
    let second =
        (first..operations.len()).find(|it| is_granted(it) && operations[*it].call > operations[first].end);
    (first, second.expect("another one is granted"))
}

#[test]
#[ignore = "slow"]
fn a_long_history_with_lost_answers_is_decided() {
    for (seed, expires) in [(7, false), (8, false), (9, false), (7, true)] {
        let operations = long(seed, expires);
        let unanswered = operations.iter().filter(|operation| !operation.is_known()).count();
        assert!(unanswered > 150 && operations.len() > 25_000, "{unanswered} of {}", operations.len());
        assert_eq!(judge(Lock::new(true, expires), &operations).0, Verdict::Linearizable);
    }
}

#[test]
#[ignore = "slow"]
fn misordered_or_repeated_tokens_are_found_in_a_long_history() {
    for expires in [false, true] {
        let lock = Lock::new(true, expires);
        let operations = long(7, expires);
        let (one, other) = one_after_the_other(&operations);
        let mut swapped = operations.clone();
        (swapped[one].action, swapped[other].action) = (operations[other].action, operations[one].action);
        let culprits = conflict(&lock, &swapped);
        assert!(culprits.len() <= 4, "{culprits:#?}");
        let mut twice = operations.clone();
        twice[other].action = twice[one].action;
        let culprits = conflict(&lock, &twice);
        assert!(culprits.len() <= 4, "{culprits:#?}");
    }
}

#[test]
fn overlapping_critical_sections_are_found_in_a_long_history() {
    let lock = Lock::new(true, false);
    let operations = long(7, false);
    // A release whose answer was lost may have released the lock.
    let has_unanswered_release = |process| {
        operations.iter().any(|it| !it.is_known() && it.action == Release { process } && it.call < 1_000)
    };
    let first =
        operations.iter().enumerate().skip(20).find_map(|(index, operation)| match operation.action {
            Release { process } if operation.is_known() && !has_unanswered_release(process) => {
                Some((index, process))
            }
            _ => None,
        });
    let (index, process) = first.expect("somebody released it");
    let mut overlapping = operations;
    overlapping[index].action = ReleaseRefused { process };
    let culprits = conflict(&lock, &overlapping);
    assert!(culprits.len() <= 4, "{culprits:#?}");
}
