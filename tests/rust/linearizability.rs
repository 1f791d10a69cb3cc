//! Compares the linearizability checker with a naive search, and with known verdicts.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::random::Random;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::raft::{Membership, RaftRequest};
use coterie_core::replica::{Consistency, Machine, MemberAnswer, Replica, ReplicaError, ReplicaRequest};
use coterie_core::store::{
    CommandOutcome, KeyEntry, OperationOutcome, Put, RangeQuery, Store, StoreAnswer, StoreCommand, StoreQuery,
};
use coterie_core::verification::check::linearizability::{
    Conflict, ConflictRole, Counter, CounterAction, FifoAction, Judge, Lock, LockAction, Model, NEVER,
    Operation, Queue, Register, RegisterAction, SequenceKind, Sequences, Set, SetAction, UnknownReason,
    Verdict,
};
use coterie_core::verification::sim::standard::HORIZON;
use coterie_core::verification::sim::standard::replicated::ReplicatedScenario;
use coterie_core::verification::sim::{LoadRequests, World, WorldLoad};
use proptest::prelude::*;

use crate::raft_simulation;

/// A plain sequential implementation of an object, used as the reference.
trait Object: Clone {
    type Action: Copy + Ord + Debug;

    fn new() -> Self;

    /// Executes an operation, and returns it with its answer.
    fn answer(&mut self, asked: Self::Action) -> Self::Action;

    /// Returns whether a reported answer, which may omit its value, agrees with the complete answer.
    fn agrees(reported: Self::Action, all: Self::Action) -> bool {
        reported == all
    }
}

/// The naive search: tries every order of the operations. Returns whether one of them explains the answers.
fn is_linearizable<O: Object>(object: &O, left: &[Operation<O::Action>]) -> bool {
    if left.iter().all(|operation| !operation.is_known()) {
        return true;
    }
    (0..left.len()).any(|next| {
        let operation = left[next];
        if left.iter().any(|other| other.end < operation.call) {
            return false;
        }
        let mut after = object.clone();
        let answer = after.answer(operation.action);
        if operation.is_known() && !O::agrees(operation.action, answer) {
            return false;
        }
        let mut rest = left.to_vec();
        rest.remove(next);
        is_linearizable(&after, &rest)
    })
}

/// The checker's memory limit, in bytes.
const MEMORY: usize = 1 << 30;

fn judge<M: Model>(model: M, operations: &[Operation<M::Action>]) -> (Verdict, Judge<M>) {
    let mut judge = Judge::new(model, operations.to_vec(), MEMORY);
    loop {
        // Advance one step at a time, so that resuming the search is tested as well.
        if let Some(verdict) = judge.advance(1) {
            return (verdict, judge);
        }
    }
}

/// An operation of a random history.
#[derive(Clone, Copy, Debug)]
struct Generated<A> {
    asked: A,
    begin: u32,
    length: u32,
    /// When the operation takes effect, in percent of its duration.
    point: u32,
    /// Whether the answer is replaced by a wrong one.
    corrupt: bool,
    unknown: bool,
    /// Whether the operation has no effect. This applies only if its outcome is unknown.
    lost: bool,
}

fn generated<A: Debug + Copy>(asked: impl Strategy<Value = A>) -> impl Strategy<Value = Generated<A>> {
    (asked, 0..24_u32, 1..14_u32, 0..100_u32, 0..20_u32, 0..6_u32, any::<bool>()).prop_map(
        |(asked, begin, length, point, corrupt, unknown, lost)| Generated {
            asked,
            begin,
            length,
            point,
            corrupt: corrupt == 0,
            unknown: unknown == 0,
            lost,
        },
    )
}

/// Returns a history of the object, with wrong answers where `generated` asks for them.
fn history<O: Object>(
    generated: &[Generated<O::Action>],
    falsify: impl Fn(O::Action) -> O::Action,
) -> Vec<Operation<O::Action>> {
    let mut order: Vec<usize> = (0..generated.len()).collect();
    order.sort_by_key(|&index| {
        (generated[index].begin * 100 + generated[index].length * generated[index].point, index)
    });
    let mut object = O::new();
    let mut actions: Vec<O::Action> = generated.iter().map(|one| one.asked).collect();
    for index in order {
        let one = generated[index];
        if one.unknown && one.lost {
            continue;
        }
        let answer = object.answer(one.asked);
        // If the outcome is unknown, the history does not contain the answer.
        if !one.unknown {
            actions[index] = if one.corrupt { falsify(answer) } else { answer };
        }
    }
    // Number all calls and returns in time order. On a tie, calls come first.
    let mut marks: Vec<(u32, bool, usize)> = Vec::new();
    for (index, one) in generated.iter().enumerate() {
        marks.push((one.begin, false, index));
        marks.push((one.begin + one.length, true, index));
    }
    marks.sort_unstable();
    let mut operations: Vec<_> =
        actions.into_iter().map(|action| Operation { object: 0, action, call: 0, end: 0 }).collect();
    for (position, (_, is_end, index)) in (0..).zip(marks) {
        match is_end {
            false => operations[index].call = position,
            true if generated[index].unknown => operations[index].end = NEVER,
            true => operations[index].end = position,
        }
    }
    operations.sort_by_key(|operation| operation.call);
    operations
}

/// Asserts that the checker agrees with the naive search, and that any conflict that it reports is minimal
/// and really has no linearization.
fn agree<O: Object, M: Model<Action = O::Action> + Clone>(
    model: &M,
    operations: &[Operation<O::Action>],
) -> Result<bool, TestCaseError> {
    let expected = is_linearizable(&O::new(), operations);
    let (verdict, judge) = judge(model.clone(), operations);
    prop_assert_eq!(verdict == Verdict::Linearizable, expected, "{:?} of {:#?}", verdict, operations);
    prop_assert!(!matches!(verdict, Verdict::Unknown(_)));
    if let Verdict::Violation { position } = verdict {
        let (model, part) = (judge.model().clone(), judge.part().to_vec());
        let whole = part.clone();
        let mut conflict = Conflict::new(model, part, position, MEMORY);
        while !conflict.advance(1) {}
        check_conflict::<O, M>(&conflict, &whole)?;
    }
    Ok(expected)
}

fn check_conflict<O: Object, M: Model<Action = O::Action>>(
    conflict: &Conflict<M>,
    whole: &[Operation<O::Action>],
) -> Result<(), TestCaseError> {
    let culprits: Vec<_> = conflict.operations().collect();
    let last = culprits.iter().find(|(_, role)| *role == ConflictRole::Last).map_or(0, |(last, _)| last.end);
    let forget = |operation: &Operation<O::Action>| {
        // Leave out operations that are known to have changed nothing. Nothing is known about those that
        // ended after the conflict's last operation.
        let changed = operation.end > last || !conflict.model().is_pure(operation.action);
        let action = conflict.model().forget(operation.action).filter(|_| changed);
        action.map(|action| Operation { action, end: NEVER, ..*operation })
    };
    let as_is = |(operation, role): &(_, ConflictRole)| {
        if *role == ConflictRole::Perhaps { forget(operation) } else { Some(*operation) }
    };
    let as_recorded: Vec<_> = culprits.iter().filter_map(as_is).collect();
    prop_assert!(!is_linearizable(&O::new(), &as_recorded), "no order explains {culprits:#?}");
    let lasts = culprits.iter().filter(|(_, role)| *role == ConflictRole::Last).count();
    prop_assert_eq!(lasts, 1);
    // Whatever the operations outside the conflict had answered, the history would not be linearizable.
    let answered = |operation: &Operation<O::Action>| {
        culprits.iter().any(|(other, role)| other.call == operation.call && *role != ConflictRole::Perhaps)
    };
    let weaker: Vec<_> = whole
        .iter()
        .filter_map(|operation| if answered(operation) { Some(*operation) } else { forget(operation) })
        .collect();
    prop_assert!(
        !is_linearizable(&O::new(), &weaker),
        "{culprits:#?} stand in the way whatever else was in {whole:#?}"
    );
    // Without the last answer the rest is linearizable, since the last operation may then have any effect.
    let pending = |operation: &Operation<O::Action>| {
        let action = conflict.model().forget(operation.action);
        action.map(|action| Operation { action, end: NEVER, ..*operation })
    };
    let rest: Vec<_> = culprits
        .iter()
        .filter_map(|one| if one.1 == ConflictRole::Last { pending(&one.0) } else { as_is(one) })
        .collect();
    prop_assert!(is_linearizable(&O::new(), &rest), "all but the last of {culprits:#?}");
    // Each of the other answers is necessary, too.
    for (spared, role) in &culprits {
        if *role == ConflictRole::Answered {
            let weaker = whole.iter().filter_map(|operation| {
                if answered(operation) && operation.call != spared.call {
                    Some(*operation)
                } else {
                    forget(operation)
                }
            });
            let weaker: Vec<_> = weaker.filter(|operation| operation.call < last).collect();
            prop_assert!(is_linearizable(&O::new(), &weaker), "{spared:?} can be spared in {culprits:#?}");
        }
    }
    Ok(())
}

#[derive(Clone)]
struct PlainRegister(u32);

impl Object for PlainRegister {
    type Action = RegisterAction;

    fn new() -> Self {
        Self(0)
    }

    fn answer(&mut self, asked: RegisterAction) -> RegisterAction {
        use RegisterAction::{Append, CompareAndSwap, Read, Write};
        match asked {
            Read(_) => Read(self.0),
            Write(value) => {
                self.0 = value;
                asked
            }
            CompareAndSwap { expected, new, .. } => {
                let swapped = self.0 == expected;
                if swapped {
                    self.0 = new;
                }
                CompareAndSwap { expected, new, swapped }
            }
            Append(..) => unreachable!("a register of its own has them"),
        }
    }
}

fn falsify_register(answer: RegisterAction) -> RegisterAction {
    use RegisterAction::{CompareAndSwap, Read};
    match answer {
        Read(value) => Read((value + 1) % 4),
        CompareAndSwap { expected, new, swapped } => CompareAndSwap { expected, new, swapped: !swapped },
        other => other,
    }
}

fn register_action() -> impl Strategy<Value = RegisterAction> {
    prop_oneof![
        Just(RegisterAction::Read(0)),
        (1..4_u32).prop_map(RegisterAction::Write),
        (0..4_u32, 1..4_u32).prop_map(|(expected, new)| RegisterAction::CompareAndSwap {
            expected,
            new,
            swapped: false
        }),
    ]
}

/// Gives each operation a number of its own, so that written values are unique.
fn unique<A: Copy>(generated: &mut [Generated<A>], with: impl Fn(A, u32) -> A) {
    for (number, one) in (1..).zip(generated) {
        one.asked = with(one.asked, number);
    }
}

/// The content of a register that holds a text or a list, as symbols.
#[derive(Clone)]
struct PlainSequence(Option<Vec<u32>>);

/// Returns the table of all texts of up to three symbols from an alphabet of two. A text is identified by its
/// index: 0 means no value, and 1 is the empty text.
fn texts(kind: SequenceKind) -> Vec<(SequenceKind, Box<[u32]>)> {
    let mut all: Vec<(SequenceKind, Box<[u32]>)> = vec![(SequenceKind::Opaque, [].into())];
    for length in 0..=3_u32 {
        for code in 0..1 << length {
            all.push((kind, (0..length).map(|bit| code >> bit & 1).collect()));
        }
    }
    all
}

fn number_of(symbols: Option<&Vec<u32>>) -> u32 {
    let Some(symbols) = symbols else { return 0 };
    // Longer texts are not in the table. They all map to `u32::MAX`, and the tests drop reads of that value.
    texts(SequenceKind::Text)
        .iter()
        .skip(1)
        .position(|(_, text)| **text == **symbols)
        .map_or(u32::MAX, |at| at as u32 + 1)
}

impl Object for PlainSequence {
    type Action = RegisterAction;

    fn new() -> Self {
        Self(None)
    }

    fn answer(&mut self, asked: RegisterAction) -> RegisterAction {
        use RegisterAction::{Append, CompareAndSwap, Read, Write};
        let content = |value: u32| (value != 0).then(|| texts(SequenceKind::Text)[value as usize].1.to_vec());
        match asked {
            Read(_) => Read(number_of(self.0.as_ref())),
            Write(value) => {
                self.0 = content(value);
                asked
            }
            CompareAndSwap { expected, new, .. } => {
                let swapped = self.0 == content(expected);
                if swapped {
                    self.0 = content(new);
                }
                CompareAndSwap { expected, new, swapped }
            }
            Append(piece, _) => {
                let own = self.0.get_or_insert_default();
                own.extend(content(piece).expect("a text"));
                Append(piece, Some(own.len() as u32))
            }
        }
    }

    fn agrees(reported: RegisterAction, all: RegisterAction) -> bool {
        reported == all
            || matches!((reported, all), (RegisterAction::Append(one, None), RegisterAction::Append(two, _)) if one == two)
    }
}

#[derive(Clone)]
struct PlainQueue(VecDeque<u32>);

impl Object for PlainQueue {
    type Action = FifoAction;

    fn new() -> Self {
        Self(VecDeque::new())
    }

    fn answer(&mut self, asked: FifoAction) -> FifoAction {
        if let FifoAction::Enqueue(value) = asked {
            self.0.push_back(value);
            return asked;
        }
        self.0.pop_front().map_or(FifoAction::DequeueEmpty, FifoAction::Dequeue)
    }
}

#[derive(Clone)]
struct PlainLock {
    holder: Option<u32>,
    token: u32,
}

impl Object for PlainLock {
    type Action = LockAction;

    fn new() -> Self {
        Self { holder: None, token: 0 }
    }

    fn answer(&mut self, asked: LockAction) -> LockAction {
        match asked {
            LockAction::Acquire { process, .. } if self.holder.is_none() => {
                self.holder = Some(process);
                self.token += 1;
                LockAction::Acquire { process, token: Some(self.token) }
            }
            // A free lock would not refuse, so return an action that matches no answer in a history.
            LockAction::AcquireRefused if self.holder.is_none() => impossible_answer(),
            LockAction::Acquire { .. } | LockAction::AcquireRefused => LockAction::AcquireRefused,
            LockAction::Release { process } | LockAction::ReleaseRefused { process } => {
                if self.holder == Some(process) {
                    self.holder = None;
                    LockAction::Release { process }
                } else {
                    LockAction::ReleaseRefused { process }
                }
            }
        }
    }
}

#[derive(Clone)]
struct PlainCounter(i64);

impl Object for PlainCounter {
    type Action = CounterAction;

    fn new() -> Self {
        Self(0)
    }

    fn answer(&mut self, asked: CounterAction) -> CounterAction {
        match asked {
            CounterAction::Add(amount, _) => {
                self.0 += amount;
                CounterAction::Add(amount, Some(self.0))
            }
            CounterAction::Read(_) => CounterAction::Read(self.0),
        }
    }

    fn agrees(reported: CounterAction, all: CounterAction) -> bool {
        reported == all
            || matches!((reported, all), (CounterAction::Add(one, None), CounterAction::Add(two, _)) if one == two)
    }
}

#[derive(Clone)]
struct PlainSet(BTreeSet<u32>);

/// Returns all subsets of three elements. A subset's index is the bit mask of its elements.
fn subsets() -> Vec<Box<[u32]>> {
    (0..8_u32).map(|bits| (0..3).filter(|bit| bits >> bit & 1 == 1).collect()).collect()
}

impl Object for PlainSet {
    type Action = SetAction;

    fn new() -> Self {
        Self(BTreeSet::new())
    }

    fn answer(&mut self, asked: SetAction) -> SetAction {
        match asked {
            SetAction::Insert(element, _) => SetAction::Insert(element, Some(self.0.insert(element))),
            SetAction::Remove(element, _) => SetAction::Remove(element, Some(self.0.remove(&element))),
            SetAction::Contains(element, _) => SetAction::Contains(element, self.0.contains(&element)),
            SetAction::Members(_) => SetAction::Members(self.0.iter().map(|element| 1 << element).sum()),
        }
    }

    fn agrees(reported: SetAction, all: SetAction) -> bool {
        use SetAction::{Insert, Remove};
        match (reported, all) {
            (Insert(one, None), Insert(two, _)) | (Remove(one, None), Remove(two, _)) => one == two,
            _ => reported == all,
        }
    }
}

/// Removes the returned values from the answers that `bits` selects.
fn hide_results<A: Copy>(operations: &mut [Operation<A>], bits: u8, hidden: impl Fn(A) -> A) {
    for (position, operation) in operations.iter_mut().enumerate() {
        if bits >> (position % 8) & 1 == 1 {
            operation.action = hidden(operation.action);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, ..ProptestConfig::default() })]

    #[test]
    fn registers_match_the_naive_search(generated in prop::collection::vec(generated(register_action()), 0..8)) {
        agree::<PlainRegister, _>(&Register::new(0, None), &history::<PlainRegister>(&generated, falsify_register))?;
    }

    #[test]
    fn registers_with_unique_writes_match_the_naive_search(
        mut generated in prop::collection::vec(generated(register_action()), 0..8),
    ) {
        unique(&mut generated, |asked, number| match asked {
            RegisterAction::Read(_) => asked,
            _ => RegisterAction::Write(number),
        });
        let operations = history::<PlainRegister>(&generated, |answer| match answer {
            RegisterAction::Read(value) => RegisterAction::Read((value + 1) % 8),
            other => other,
        });
        prop_assert!(operations.is_empty() || Register::new(0, None).by_values(&operations).is_some());
        agree::<PlainRegister, _>(&Register::new(0, None), &operations)?;
    }

    #[test]
    #[ignore = "slow"]
    fn appendable_texts_match_the_naive_search(
        generated in prop::collection::vec(generated(prop_oneof![
            2 => Just(RegisterAction::Read(0)),
            1 => (0..4_u32).prop_map(RegisterAction::Write),
            1 => (0..8_u32, 0..8_u32)
                .prop_map(|(expected, new)| RegisterAction::CompareAndSwap { expected, new, swapped: false }),
            3 => (2..4_u32).prop_map(|piece| RegisterAction::Append(piece, None)),
        ]), 0..7),
        hidden in any::<u8>(),
        only_grows in any::<bool>(),
    ) {
        let mut generated = generated;
        for one in &mut generated {
            // If no operation overwrites the text, the search looks ahead.
            if only_grows && !matches!(one.asked, RegisterAction::Read(_)) {
                one.asked = RegisterAction::Append(2 + one.begin % 2, None);
            }
        }
        let mut operations = history::<PlainSequence>(&generated, |answer| match answer {
            RegisterAction::Read(value) => RegisterAction::Read(value.wrapping_add(1) % 15),
            RegisterAction::Append(piece, length) => RegisterAction::Append(piece, length.map(|length| length + 1)),
            other => falsify_register(other),
        });
        // Leave out reads of texts that are longer than those of the table.
        operations.retain(|operation| operation.action != RegisterAction::Read(u32::MAX));
        hide_results(&mut operations, hidden, |action| match action {
            RegisterAction::Append(piece, _) => RegisterAction::Append(piece, None),
            other => other,
        });
        let model = Register::new(0, Some(Sequences::new(texts(SequenceKind::Text))));
        agree::<PlainSequence, _>(&model, &operations)?;
    }

    #[test]
    fn queues_match_the_naive_search(
        generated in prop::collection::vec(generated(prop_oneof![
            (1..4_u32).prop_map(FifoAction::Enqueue),
            Just(FifoAction::DequeueEmpty),
        ]), 0..8),
    ) {
        let operations = history::<PlainQueue>(&generated, |answer| match answer {
            FifoAction::Dequeue(value) => FifoAction::Dequeue(value % 3 + 1),
            FifoAction::DequeueEmpty => FifoAction::Dequeue(1),
            other => other,
        });
        agree::<PlainQueue, _>(&Queue::default(), &operations)?;
    }

    #[test]
    #[ignore = "slow"]
    fn queues_with_unique_values_match_the_naive_search(
        mut generated in prop::collection::vec(generated(prop_oneof![
            Just(FifoAction::Enqueue(0)),
            Just(FifoAction::DequeueEmpty),
        ]), 0..9),
        wrong_value in 0..9_u32,
    ) {
        unique(&mut generated, |asked, number| match asked {
            FifoAction::Enqueue(_) => FifoAction::Enqueue(number),
            other => other,
        });
        for one in &mut generated {
            one.unknown &= matches!(one.asked, FifoAction::Enqueue(_));
        }
        let operations = history::<PlainQueue>(&generated, |answer| match answer {
            FifoAction::Dequeue(_) if wrong_value == 0 => FifoAction::DequeueEmpty,
            FifoAction::Dequeue(_) | FifoAction::DequeueEmpty => FifoAction::Dequeue(wrong_value),
            other => other,
        });
        prop_assert!(Queue::default().by_values(&operations).is_some());
        agree::<PlainQueue, _>(&Queue::default(), &operations)?;
    }

    #[test]
    #[ignore = "slow"]
    fn queues_with_unanswered_dequeues_match_the_naive_search(
        mut generated in prop::collection::vec(generated(prop_oneof![
            Just(FifoAction::Enqueue(0)),
            Just(FifoAction::DequeueEmpty),
        ]), 0..9),
        wrong_value in 0..9_u32,
        lost in any::<bool>(),
    ) {
        unique(&mut generated, |asked, number| match asked {
            FifoAction::Enqueue(_) => FifoAction::Enqueue(number),
            other => other,
        });
        for one in &mut generated {
            one.unknown |= lost && one.point % 2 == 0 && one.asked == FifoAction::DequeueEmpty;
        }
        let operations = history::<PlainQueue>(&generated, |answer| match answer {
            FifoAction::Dequeue(_) if wrong_value == 0 => FifoAction::DequeueEmpty,
            FifoAction::Dequeue(_) | FifoAction::DequeueEmpty => FifoAction::Dequeue(wrong_value),
            other => other,
        });
        agree::<PlainQueue, _>(&Queue::default(), &operations)?;
    }

    #[test]
    fn expiring_locks_match_the_naive_search(
        generated in prop::collection::vec(generated((0..3_u32, any::<bool>()).prop_map(|(process, acquires)| {
            if acquires { LockAction::Acquire { process, token: None } } else { LockAction::Release { process } }
        })), 0..8),
    ) {
        let operations = history::<ExpiringLock>(&generated, |answer| match answer {
            LockAction::Acquire { process, token } => {
                LockAction::Acquire { process, token: token.map(|token| token % 3 + 1) }
            }
            LockAction::Release { process } => LockAction::ReleaseRefused { process },
            other => other,
        });
        prop_assert!(Lock::new(true, true).by_values(&operations).is_some());
        agree::<ExpiringLock, _>(&Lock::new(true, true), &operations)?;
    }

    #[test]
    fn locks_match_the_naive_search(
        generated in prop::collection::vec(generated((0..3_u32, any::<bool>()).prop_map(|(process, acquires)| {
            if acquires { LockAction::Acquire { process, token: None } } else { LockAction::Release { process } }
        })), 0..8),
    ) {
        let operations = history::<PlainLock>(&generated, |answer| match answer {
            LockAction::Acquire { process, token } => LockAction::Acquire { process, token: token.map(|token| token % 3 + 1) },
            LockAction::AcquireRefused => LockAction::Acquire { process: 0, token: Some(2) },
            LockAction::Release { process } => LockAction::ReleaseRefused { process },
            LockAction::ReleaseRefused { process } => LockAction::Release { process },
        });
        agree::<SkippingLock, _>(&Lock::new(true, false), &operations)?;
    }

    #[test]
    fn counters_match_the_naive_search(
        generated in prop::collection::vec(generated(prop_oneof![
            3 => (-1..3_i64).prop_map(|amount| CounterAction::Add(amount, None)),
            2 => Just(CounterAction::Read(0)),
        ]), 0..8),
        hidden in any::<u8>(),
    ) {
        let operations = counters(&generated, hidden);
        agree::<PlainCounter, _>(&Counter::new(0), &operations)?;
    }

    #[test]
    fn counters_that_grow_by_one_match_the_naive_search(
        generated in prop::collection::vec(generated(prop_oneof![
            3 => Just(CounterAction::Add(1, None)),
            2 => Just(CounterAction::Read(0)),
        ]), 0..9),
    ) {
        let operations = counters(&generated, 0xff);
        prop_assert!(Counter::new(0).by_values(&operations).is_some());
        agree::<PlainCounter, _>(&Counter::new(0), &operations)?;
    }

    #[test]
    fn counters_that_return_their_value_match_the_naive_search(
        mut generated in prop::collection::vec(generated(prop_oneof![
            3 => (1..3_i64).prop_map(|amount| CounterAction::Add(amount, None)),
            2 => Just(CounterAction::Read(0)),
        ]), 0..9),
    ) {
        for one in &mut generated {
            one.unknown &= matches!(one.asked, CounterAction::Read(_));
        }
        let operations = counters(&generated, 0);
        prop_assert!(Counter::new(0).by_values(&operations).is_some());
        agree::<PlainCounter, _>(&Counter::new(0), &operations)?;
    }

    #[test]
    #[ignore = "slow"]
    fn sets_match_the_naive_search(
        generated in prop::collection::vec(generated(prop_oneof![
            2 => (0..3_u32).prop_map(|element| SetAction::Insert(element, None)),
            2 => (0..3_u32).prop_map(|element| SetAction::Remove(element, None)),
            2 => (0..3_u32).prop_map(|element| SetAction::Contains(element, false)),
            1 => Just(SetAction::Members(0)),
        ]), 0..8),
        hidden in any::<u8>(),
        whole in any::<bool>(),
    ) {
        let mut operations = sets(&generated, hidden);
        if !whole {
            operations.retain(|operation| !matches!(operation.action, SetAction::Members(_)));
        }
        let expected = is_linearizable(&PlainSet::new(), &operations);
        let (verdict, _) = judge(Set::new(subsets()), &operations);
        prop_assert_eq!(verdict == Verdict::Linearizable, expected, "{:?} of {:#?}", verdict, operations);
    }

    #[test]
    #[ignore = "slow"]
    fn grow_only_sets_match_the_naive_search(
        mut generated in prop::collection::vec(generated(prop_oneof![
            2 => Just(SetAction::Insert(0, None)),
            3 => Just(SetAction::Members(0)),
        ]), 0..9),
        hidden in any::<u8>(),
    ) {
        let mut next = 0;
        for one in &mut generated {
            one.asked = match one.asked {
                SetAction::Insert(..) if next < 3 => {
                    next += 1;
                    SetAction::Insert(next - 1, None)
                }
                _ => SetAction::Members(0),
            };
        }
        let operations = sets(&generated, hidden);
        prop_assert!(Set::new(subsets()).by_values(&operations).is_some());
        agree::<PlainSet, _>(&Set::new(subsets()), &operations)?;
    }

    #[test]
    #[ignore = "slow"]
    fn lists_with_unique_items_match_the_naive_search(
        mut generated in prop::collection::vec(generated(prop_oneof![
            2 => Just(RegisterAction::Append(0, None)),
            3 => Just(RegisterAction::Read(0)),
        ]), 0..9),
    ) {
        let mut next = 0;
        for one in &mut generated {
            one.asked = match one.asked {
                RegisterAction::Append(..) if next < 3 => {
                    next += 1;
                    RegisterAction::Append(next, None)
                }
                _ => RegisterAction::Read(0),
            };
        }
        let operations = history::<PlainList>(&generated, |answer| match answer {
            RegisterAction::Read(value) => RegisterAction::Read(4 + (value + 1) % 13),
            other => other,
        });
        let model = Register::new(4, Some(Sequences::new(lists())));
        let mut hidden = operations;
        hide_results(&mut hidden, 0xff, |action| match action {
            RegisterAction::Append(piece, _) => RegisterAction::Append(piece, None),
            other => other,
        });
        prop_assert!(model.by_values(&hidden).is_some());
        agree::<PlainList, _>(&model, &hidden)?;
    }
}

fn counters(generated: &[Generated<CounterAction>], hidden: u8) -> Vec<Operation<CounterAction>> {
    let mut operations = history::<PlainCounter>(generated, |answer| match answer {
        CounterAction::Read(value) => CounterAction::Read(value - 1),
        CounterAction::Add(amount, reported) => CounterAction::Add(amount, reported.map(|it| it + 1)),
    });
    hide_results(&mut operations, hidden, |action| match action {
        CounterAction::Add(amount, _) => CounterAction::Add(amount, None),
        other @ CounterAction::Read(_) => other,
    });
    operations
}

fn sets(generated: &[Generated<SetAction>], hidden: u8) -> Vec<Operation<SetAction>> {
    let mut operations = history::<PlainSet>(generated, |answer| match answer {
        SetAction::Members(bits) => SetAction::Members((bits + 1) % 8),
        SetAction::Contains(element, reported) => SetAction::Contains(element, !reported),
        SetAction::Remove(element, reported) => SetAction::Remove(element, reported.map(|it| !it)),
        other @ SetAction::Insert(..) => other,
    });
    hide_results(&mut operations, hidden, |action| match action {
        SetAction::Insert(element, _) => SetAction::Insert(element, None),
        SetAction::Remove(element, _) => SetAction::Remove(element, None),
        other => other,
    });
    operations
}

const fn impossible_answer() -> LockAction {
    LockAction::Acquire { process: u32::MAX, token: None }
}

/// A lock that may skip tokens: it grants the token in the history, if that is greater than the previous one.
#[derive(Clone)]
struct SkippingLock(PlainLock);

impl Object for SkippingLock {
    type Action = LockAction;

    fn new() -> Self {
        Self(PlainLock::new())
    }

    fn answer(&mut self, asked: LockAction) -> LockAction {
        if let LockAction::Acquire { token: Some(token), .. } = asked
            && token > self.0.token
        {
            self.0.token = token - 1;
        }
        self.0.answer(asked)
    }
}

/// A lock that may be lost at any time, so that only the tokens restrict a history.
#[derive(Clone)]
struct ExpiringLock(u32);

impl Object for ExpiringLock {
    type Action = LockAction;

    fn new() -> Self {
        Self(0)
    }

    fn answer(&mut self, asked: LockAction) -> LockAction {
        let LockAction::Acquire { process, token } = asked else { return asked };
        self.0 = token.filter(|token| *token > self.0).unwrap_or(self.0 + 1);
        LockAction::Acquire { process, token: Some(self.0) }
    }
}

/// Returns the table of all lists of distinct items from 1 to 3. Index 0 means no value; then come the lists
/// of one item, the empty list, and the longer lists.
fn lists() -> Vec<(SequenceKind, Box<[u32]>)> {
    let mut all: Vec<Vec<u32>> = vec![vec![1], vec![2], vec![3], vec![]];
    for one in 1..4_u32 {
        for two in (1..4_u32).filter(|&two| two != one) {
            all.push(vec![one, two]);
            all.extend(
                (1..4_u32).filter(|&three| three != one && three != two).map(|three| vec![one, two, three]),
            );
        }
    }
    let nothing = (SequenceKind::Opaque, Box::from([]));
    std::iter::once(nothing).chain(all.into_iter().map(|list| (SequenceKind::List, list.into()))).collect()
}

#[derive(Clone)]
struct PlainList(Vec<u32>);

impl Object for PlainList {
    type Action = RegisterAction;

    fn new() -> Self {
        Self(Vec::new())
    }

    fn answer(&mut self, asked: RegisterAction) -> RegisterAction {
        if let RegisterAction::Append(piece, _) = asked {
            self.0.push(piece);
            return asked;
        }
        let number = lists().iter().skip(1).position(|(_, list)| **list == *self.0);
        RegisterAction::Read(number.expect("a list of the table") as u32 + 1)
    }
}

/// Returns an operation of a hand-written history.
const fn operation<A>(action: A, call: u32, end: u32) -> Operation<A> {
    Operation { object: 0, action, call, end }
}

#[test]
fn a_stale_read_is_reported_with_the_write_that_it_missed() {
    use RegisterAction::{Read, Write};
    let mut operations = vec![operation(Write(1), 0, 1), operation(Write(2), 2, 3)];
    operations.extend((2..50).map(|number| operation(Read(2), 2 * number, 2 * number + 1)));
    operations.push(operation(Read(1), 100, 101));
    let (verdict, judge) = judge(Register::new(0, None), &operations);
    assert_matches!(verdict, Verdict::Violation { .. });
    let (model, part) = (judge.model().clone(), judge.part().to_vec());
    let mut conflict = Conflict::new(model, part, None, MEMORY);
    assert!(conflict.operations().count() >= 3, "what is not done yet is a conflict, too");
    while !conflict.advance(100) {}
    let culprits: Vec<_> = conflict.operations().map(|(operation, role)| (operation.action, role)).collect();
    assert_eq!(
        culprits,
        [
            (Write(1), ConflictRole::Answered),
            (Write(2), ConflictRole::Answered),
            (Read(1), ConflictRole::Last)
        ]
    );
}

#[test]
fn the_cost_of_checking_a_key_does_not_depend_on_the_size_of_its_value_ids() {
    let (initial, written) = (4_000_000_000, 4_000_000_001);
    let register = Register::new(initial, None);
    let write = Operation { object: 0, action: RegisterAction::Write(written), call: 0, end: 1 };
    let read = |value| Operation { object: 0, action: RegisterAction::Read(value), call: 2, end: 3 };
    assert_eq!(register.by_values(&[read(initial)]), Some(true));
    assert_eq!(register.by_values(&[write, read(written)]), Some(true));
    assert_eq!(register.by_values(&[write, read(initial)]), Some(false));
}

#[test]
fn objects_are_checked_independently() {
    use RegisterAction::{Read, Write};
    let on = |object, operation: Operation<RegisterAction>| Operation { object, ..operation };
    let operations = [
        on(7, operation(Write(1), 0, 1)),
        on(9, operation(Write(1), 2, 3)),
        on(7, operation(Read(1), 4, 5)),
        on(9, operation(Read(0), 6, 7)),
    ];
    let (verdict, judge) = judge(Register::new(0, None), &operations);
    assert_matches!(verdict, Verdict::Violation { .. });
    assert!(judge.part().iter().all(|operation| operation.object == 9));
    assert_eq!(judge.part().len(), 2);
}

#[test]
fn a_hard_object_does_not_delay_finding_a_violation_in_another() {
    let hard = hard_history();
    let single = |symbol: u32| (SequenceKind::Text, Box::from([symbol]));
    let texts = std::iter::once((SequenceKind::Opaque, Box::from([]))).chain((1..40).map(single)).collect();
    let wrong = Operation { object: 7, action: RegisterAction::Read(3), call: 300, end: 301 };
    let model = Register::new(0, Some(Sequences::new(texts)));
    let mut judge = Judge::new(model, hard.into_iter().chain([wrong]).collect(), MEMORY);
    let verdict = (0..10).find_map(|_| judge.advance(10_000));
    assert_matches!(verdict, Some(Verdict::Violation { .. }));
    assert_eq!(judge.part(), [wrong]);
}

/// Returns a history that is hard to check. Thirty appends run concurrently, and each order gives a different
/// text. A pending write may overwrite the text at any time, so looking ahead does not help.
fn hard_history() -> Vec<Operation<RegisterAction>> {
    let mut operations = vec![operation(RegisterAction::Write(38), 0, NEVER)];
    operations
        .extend((1..31).map(|piece| operation(RegisterAction::Append(piece, None), piece, 100 + piece)));
    operations.push(operation(RegisterAction::Read(39), 200, 201));
    operations
}

#[test]
#[ignore = "slow"]
fn a_search_gives_up_at_its_memory_limit() {
    let operations = hard_history();
    let single = |symbol: u32| (SequenceKind::Text, Box::from([symbol]));
    let texts = std::iter::once((SequenceKind::Opaque, Box::from([]))).chain((1..40).map(single)).collect();
    let model = Register::new(0, Some(Sequences::new(texts)));
    let mut judge = Judge::new(model, operations, 8 << 20);
    let mut slices = 0;
    let verdict = loop {
        slices += 1;
        if let Some(verdict) = judge.advance(10_000) {
            break verdict;
        }
        assert!(slices < 10_000);
    };
    assert_eq!(verdict, Verdict::Unknown(UnknownReason::Memory));
    assert!(slices > 1, "it was interrupted meanwhile");
}

#[test]
fn a_violation_is_reported_even_if_the_search_gave_up_on_another_object() {
    let on = |object, operation: Operation<RegisterAction>| Operation { object, ..operation };
    let crowd =
        (0..2000).map(|number| on(0, operation(RegisterAction::Write(number % 7), number, 10_000 + number)));
    let mut operations: Vec<_> = crowd.collect();
    assert_eq!(
        judge(Register::new(0, None), &operations).0,
        Verdict::Unknown(UnknownReason::Width { operations: 2000 })
    );
    operations.push(on(1, operation(RegisterAction::Read(3), 20_000, 20_001)));
    assert_matches!(judge(Register::new(0, None), &operations).0, Verdict::Violation { .. });
}

/// Clients that put and read keys of a replicated store, and record what they saw as operations on registers.
struct Recorder {
    random: Random,
    /// The number of calls and answers so far, used as a logical clock.
    events: u32,
    /// The operation of each request. Refused operations are removed.
    operations: BTreeMap<RequestId, Operation<RegisterAction>>,
}

impl Recorder {
    const INTERVAL: Duration = Duration::from_millis(15);

    fn event(&mut self) -> u32 {
        self.events += 1;
        self.events
    }

    /// Returns all operations, without the reads that were not answered.
    fn operations(&self) -> Vec<Operation<RegisterAction>> {
        let is_informative = |operation: &&Operation<RegisterAction>| {
            operation.is_known() || matches!(operation.action, RegisterAction::Write(_))
        };
        self.operations.values().filter(is_informative).copied().collect()
    }
}

impl WorldLoad<Replica> for Recorder {
    fn begin(&mut self, asks: &mut LoadRequests<'_, Replica>) {
        let members = Membership::of((1..=asks.processes()).map(NodeId));
        for node in (1..=asks.processes()).map(NodeId) {
            asks.request(node, ReplicaRequest::Raft(RaftRequest::Bootstrap(members.clone())));
        }
        asks.wake_at(asks.now(), 0);
    }

    fn wake(&mut self, _token: u64, asks: &mut LoadRequests<'_, Replica>) {
        asks.wake_at(asks.now() + Self::INTERVAL, 0);
        let node = NodeId(1 + self.random.below(asks.processes()));
        let (object, call) = (self.random.below(5) as u32, self.event());
        let (key, deadline) =
            (Bytes::from(format!("k{object}")), asks.clock(node) + Duration::from_millis(500));
        let (action, request) = if self.random.below(2) == 0 {
            let query = StoreQuery::Range(RangeQuery::one(key)).to_bytes();
            let consistency = Consistency::Linearizable;
            (RegisterAction::Read(0), ReplicaRequest::Query { query, consistency, deadline })
        } else {
            let command = StoreCommand::Put(Put::new(key, call.to_string().into())).to_bytes();
            (RegisterAction::Write(call), ReplicaRequest::Command { session: None, command, deadline })
        };
        let id = asks.request(node, request);
        self.operations.insert(id, Operation { object, action, call, end: NEVER });
    }

    fn answered(
        &mut self,
        _node: NodeId,
        id: RequestId,
        answer: Result<MemberAnswer, ReplicaError>,
        _asks: &mut LoadRequests<'_, Replica>,
    ) {
        let end = self.event();
        let Some(operation) = self.operations.get_mut(&id) else { return };
        match answer {
            Ok(MemberAnswer::Queried(result)) => {
                let answer = StoreAnswer::from_bytes(result, VERSION).expect("an answer");
                let CommandOutcome::Done(OperationOutcome::Range { entries, .. }) = answer.reply else {
                    panic!("no entries: {answer:?}");
                };
                let number =
                    |entry: &KeyEntry| String::from_utf8_lossy(&entry.value).parse().expect("a number");
                operation.action = RegisterAction::Read(entries.first().map_or(0, number));
                operation.end = end;
            }
            Ok(_) => operation.end = end,
            Err(ReplicaError::Unknown) => {}
            Err(_) => {
                self.operations.remove(&id);
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn client_histories_of_a_simulated_store_are_linearizable() {
    let (mut judged, mut planted) = (0, 0);
    for seed in 0..10 {
        let ReplicatedScenario { world, replica, .. } = raft_simulation::replicated_scenario(seed);
        let make = move |id| Replica::new(id, replica.clone()).expect("settings that work");
        let recorder = Recorder { random: Random::new(seed), events: 0, operations: BTreeMap::new() };
        let mut world = World::<Replica, Machine<Store>, _, _>::with(world, make, (), recorder);
        world.run(HORIZON).unwrap_or_else(|failure| panic!("{failure}"));
        let operations = world.load().operations();
        judged += operations.len();
        let (verdict, _) = judge_in_large_steps(Register::new(0, None), &operations);
        assert_eq!(verdict, Verdict::Linearizable, "seed {seed}");
        // Plant a stale read in the middle: its value was certainly overwritten before the read began.
        let Some(stale) = with_a_stale_read(&operations) else { continue };
        planted += 1;
        let (verdict, judge) = judge_in_large_steps(Register::new(0, None), &stale);
        assert_matches!(verdict, Verdict::Violation { .. }, "seed {seed}: {verdict:?}");
        let Verdict::Violation { position } = verdict else { continue };
        let (model, part) = (judge.model().clone(), judge.part().to_vec());
        let mut conflict = Conflict::new(model, part, position, MEMORY);
        while !conflict.advance(100_000) {}
        let size = conflict.operations().count();
        assert!((2..=8).contains(&size), "seed {seed}: {:#?}", conflict.operations().collect::<Vec<_>>());
    }
    println!("{judged} operations judged, {planted} stale reads planted");
    assert!(judged > 10_000 && planted >= 4, "{judged} operations, {planted} plants");
}

fn judge_in_large_steps<M: Model>(model: M, operations: &[Operation<M::Action>]) -> (Verdict, Judge<M>) {
    let mut judge = Judge::new(model, operations.to_vec(), MEMORY);
    loop {
        if let Some(verdict) = judge.advance(1_000_000) {
            return (verdict, judge);
        }
    }
}

fn with_a_stale_read(operations: &[Operation<RegisterAction>]) -> Option<Vec<Operation<RegisterAction>>> {
    let writes_of = |action: RegisterAction| operations.iter().filter(|other| other.action == action).count();
    let middle = operations.len() / 2;
    for (index, read) in operations.iter().enumerate().skip(middle) {
        if !matches!(read.action, RegisterAction::Read(_)) || !read.is_known() {
            continue;
        }
        let before = |call: u32| {
            operations.iter().filter(move |other| {
                other.object == read.object
                    && other.end < call
                    && matches!(other.action, RegisterAction::Write(value) if value != 0)
            })
        };
        let Some(newer) = before(read.call).max_by_key(|write| write.call) else { continue };
        let Some(older) =
            before(newer.call).find(|write| write.action != newer.action && writes_of(write.action) == 1)
        else {
            continue;
        };
        let RegisterAction::Write(value) = older.action else { continue };
        let mut stale = operations.to_vec();
        stale[index].action = RegisterAction::Read(value);
        return Some(stale);
    }
    None
}
