//! A register. It also models a key of a key-value store, and a list to which items are appended.

use std::collections::BTreeMap;

use super::super::{Model, Operation, StateNumber, ValueNumber};
use super::Earliest;
use super::sequences::{SequenceKind, Sequences};

/// An operation on a register, with its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RegisterAction {
    /// The register was read, and had this value.
    Read(ValueNumber),
    /// The value was written.
    Write(ValueNumber),
    /// The value `new` was written if the register had the value `expected`.
    CompareAndSwap {
        /// The value that the register must have.
        expected: ValueNumber,
        /// The value that is set when the comparison holds.
        new: ValueNumber,
        /// Whether the register had the value `expected`.
        swapped: bool,
    },
    /// The value was appended. The answer, if known, is the new length of the register's contents.
    Append(ValueNumber, Option<u32>),
}

use RegisterAction::{Append, CompareAndSwap, Read, Write};

/// A register with any initial value.
#[derive(Clone, Debug)]
pub struct Register {
    initial: ValueNumber,
    sequences: Option<Sequences>,
}

impl Register {
    /// Creates a register with the value `initial`. If there are appends, `sequences` holds each value's contents.
    pub const fn new(initial: ValueNumber, sequences: Option<Sequences>) -> Self {
        Self { initial, sequences }
    }
}

impl Model for Register {
    type Action = RegisterAction;

    fn initial(&mut self) -> StateNumber {
        self.initial
    }

    #[inline]
    fn step(&mut self, state: StateNumber, action: RegisterAction) -> Option<StateNumber> {
        match action {
            Read(value) => (state == value).then_some(state),
            Write(value) => Some(value),
            CompareAndSwap { expected, new, swapped: true } => (state == expected).then_some(new),
            CompareAndSwap { expected, swapped: false, .. } => (state != expected).then_some(state),
            Append(piece, length) => {
                let sequences = self.sequences.as_mut()?;
                let state = sequences.append(state, piece)?;
                length.is_none_or(|length| u64::from(length) == sequences.length(state)).then_some(state)
            }
        }
    }

    fn is_pure(&self, action: RegisterAction) -> bool {
        match action {
            Read(_) | CompareAndSwap { swapped: false, .. } => true,
            CompareAndSwap { expected, new, .. } => expected == new,
            Write(_) | Append(..) => false,
        }
    }

    fn forget(&self, action: RegisterAction) -> Option<RegisterAction> {
        match action {
            Write(_) => Some(action),
            // Only a swap that succeeded has an effect. One that failed is equivalent to one that never
            // happened.
            CompareAndSwap { expected, new, .. } if expected != new => {
                Some(CompareAndSwap { expected, new, swapped: true })
            }
            Append(piece, _) => Some(Append(piece, None)),
            Read(_) | CompareAndSwap { .. } => None,
        }
    }

    /// Removes a write of unknown outcome if no read saw its value and no swap expects that value, because such a
    /// write explains nothing. If a swap failed, nothing is removed, because the write could explain the failure.
    /// Nothing is removed if there are appends either, because the written value could then be part of a later value.
    fn prune(&self, operations: &mut Vec<Operation<RegisterAction>>) {
        if operations.iter().all(Operation::is_known) {
            return;
        }
        let mut asked = Vec::new();
        for operation in &*operations {
            match operation.action {
                Read(value) if operation.is_known() => asked.push(value),
                CompareAndSwap { swapped: false, .. } if operation.is_known() => return,
                CompareAndSwap { expected, .. } => asked.push(expected),
                Append(..) => return,
                Read(_) | Write(_) => {}
            }
        }
        asked.sort_unstable();
        operations.retain(|operation| match operation.action {
            _ if operation.is_known() => true,
            Write(value) | CompareAndSwap { new: value, .. } => asked.binary_search(&value).is_ok(),
            Read(_) | Append(..) => false,
        });
    }

    fn by_values(&self, operations: &[Operation<RegisterAction>]) -> Option<bool> {
        if operations.iter().all(|operation| matches!(operation.action, Read(_) | Write(_))) {
            return zones(self.initial, operations);
        }
        let sequences = self.sequences.as_ref()?;
        let is_list = |operation: &Operation<_>| match operation.action {
            // `growing_list` does not check reported lengths, so an append that reports one requires the search.
            Append(piece, None) => {
                sequences.kind(piece) == SequenceKind::List && sequences.length(piece) == 1
            }
            Read(value) => !operation.is_known() || sequences.kind(value) == SequenceKind::List,
            _ => false,
        };
        let empty = sequences.kind(self.initial) == SequenceKind::List && sequences.length(self.initial) == 0;
        (empty && operations.iter().all(is_list)).then(|| growing_list(sequences, operations)).flatten()
    }

    fn grows(&self) -> bool {
        self.sequences.is_some()
    }

    fn resets(&self, action: RegisterAction) -> bool {
        matches!(action, Write(_) | CompareAndSwap { .. })
    }

    fn grows_to(&self, state: StateNumber, read: RegisterAction) -> bool {
        let (Read(value), Some(sequences)) = (read, &self.sequences) else { return true };
        sequences.may_begin(state, value)
    }

    fn size(&self, read: RegisterAction) -> u64 {
        let (Read(value), Some(sequences)) = (read, &self.sequences) else { return u64::MAX };
        sequences.length(value)
    }

    fn memory(&self) -> usize {
        self.sequences.as_ref().map_or(0, Sequences::memory)
    }
}

/// The operations that involve one value: its write, and the reads that saw it.
#[derive(Clone, Copy, Debug)]
struct Cluster {
    /// The position at which the write was called.
    written: Option<u32>,
    /// The earliest end position among the write and the reads.
    end: u32,
    /// The latest call position among the write and the reads.
    call: u32,
}

/// Checks a register in which each value is written once (Gibbons and Korach 1997, §4). Each value has a *zone*:
/// the time between the earliest end and the latest call among its operations. If that end precedes that call, the
/// zone is a *forward* zone, and the register must hold the value throughout. Otherwise it need only hold the value
/// at one moment in the zone. So forward zones must not overlap, and no other zone may lie within a forward zone.
fn zones(initial: ValueNumber, operations: &[Operation<RegisterAction>]) -> Option<bool> {
    let value_of = |action| match action {
        Read(value) | Write(value) => value,
        CompareAndSwap { .. } | Append(..) => unreachable!("reads and writes only"),
    };
    let highest = operations.iter().map(|operation| value_of(operation.action)).fold(initial, u32::max);
    // Values are numbered across the whole history, which may have many keys. Building a table of all values
    // for each key would take quadratic time, so renumber the values if this key uses only a few of them.
    if highest as usize > 16 * operations.len() {
        let mut numbers = BTreeMap::from([(initial, 0)]);
        let mut renumbered = operations.to_vec();
        for operation in &mut renumbered {
            if let Read(value) | Write(value) = &mut operation.action {
                let next = numbers.len() as ValueNumber;
                *value = *numbers.entry(*value).or_insert(next);
            }
        }
        return zones(0, &renumbered);
    }
    let nobody = Cluster { written: None, end: u32::MAX, call: 0 };
    let mut clusters = vec![nobody; highest as usize + 1];
    // The initial value counts as written at position 0, before everything else. Real positions also begin at 0, so
    // they are all shifted up by one.
    clusters[initial as usize] = Cluster { written: Some(0), end: 0, call: 0 };
    for operation in operations {
        let call = operation.call + 1;
        let end = operation.end.saturating_add(1);
        let cluster = &mut clusters[value_of(operation.action) as usize];
        match operation.action {
            // The value is written twice, so it is not known which write a read saw.
            Write(_) if cluster.written.is_some() => return None,
            Write(_) => cluster.written = Some(call),
            _ if operation.is_known() => {}
            _ => continue,
        }
        cluster.end = cluster.end.min(end);
        cluster.call = cluster.call.max(call);
    }
    for read in operations.iter().filter(|operation| operation.is_known()) {
        let Read(value) = read.action else { continue };
        // The value was never written, or was read before its write began.
        if clusters[value as usize].written.is_none_or(|call| read.end + 1 < call) {
            return Some(false);
        }
    }
    let mut forward = Vec::new();
    let mut backward = Vec::new();
    for cluster in clusters.iter().filter(|cluster| cluster.written.is_some()) {
        if cluster.end < cluster.call {
            forward.push((cluster.end, cluster.call));
        } else {
            // If a write's outcome is unknown and no read saw it, its zone never ends, so no forward zone contains it.
            backward.push((cluster.call, cluster.end));
        }
    }
    forward.sort_unstable();
    let apart = forward.windows(2).all(|pair| pair[0].1 < pair[1].0);
    let is_free = |&(call, end): &(u32, u32)| {
        // If the forward zones are disjoint, only the last one that begins before this zone can contain it.
        let next = forward.partition_point(|&(start, _)| start < call);
        next == 0 || forward[next - 1].1 < end
    };
    Some(apart && backward.iter().all(is_free))
}

/// Checks a list to which each item is appended once. The longest read gives the order of the items, and each
/// operation is placed as early as possible. Items that no read saw come after all reads.
fn growing_list(sequences: &Sequences, operations: &[Operation<RegisterAction>]) -> Option<bool> {
    let item = |piece: ValueNumber| sequences.symbols(piece)[0];
    let mut appends = BTreeMap::new();
    let mut reads = Vec::new();
    for operation in operations {
        match operation.action {
            Append(piece, _) => {
                let before = appends.insert(item(piece), operation);
                if before.is_some() {
                    return None;
                }
            }
            Read(value) if operation.is_known() => reads.push((sequences.length(value), value, operation)),
            _ => {}
        }
    }
    reads.sort_by_key(|(length, _, _)| *length);
    let longest = reads.last().map_or(&[][..], |&(_, value, _)| sequences.symbols(value));
    // The list only grows, so every read must be a prefix of the longest read.
    if !reads.iter().all(|&(_, value, _)| longest.starts_with(sequences.symbols(value))) {
        return Some(false);
    }
    let mut earliest = Earliest::default();
    let mut reads = reads.into_iter().peekable();
    for length in 0..=longest.len() {
        // Remove the append from the map, so that the lookup fails if the item appears in the list a second time.
        if length > 0 && !appends.remove(&longest[length - 1]).is_some_and(|append| earliest.place(append)) {
            return Some(false);
        }
        let level = std::iter::from_fn(|| reads.next_if(|(of, _, _)| *of == length as u64));
        if !earliest.place_beside(level.map(|(_, _, read)| read)) {
            return Some(false);
        }
    }
    // Each append that no read saw must end late enough to come after all operations placed so far.
    Some(appends.values().all(|unseen| earliest.now < unseen.end))
}
