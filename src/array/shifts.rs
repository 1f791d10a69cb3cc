//! Avoids recomputing values that are shifted copies of each other along a row, such as the column sums of a
//! 3 × 3 filter. One value is computed with a few extra elements, and the others become slices of it.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use super::memory::ElementMemory;
use super::program::{Leaf, NEAR, Program, Step, TILE};

/// Programs with more operations than this are not searched for shared work, because the search takes quadratic time.
const OPERATIONS: usize = 256;

/// A computation shared by values that begin at different offsets in a row.
struct Shared {
    /// The step that computes the first of these values.
    step: usize,
    /// If the step applies a kernel, the [`Position`] of each operand.
    inputs: Vec<Position>,
    /// Whether all elements of a row are equal.
    is_constant: bool,
    /// The least and the greatest offset at which the computation is used, or `None` if it is unused.
    reach: Option<(isize, isize)>,
}

/// Locates a value: the index of its [`Shared`] computation, and its offset from that computation's start.
type Position = (usize, isize);

impl Shared {
    fn extend(&mut self, start: isize, end: isize) {
        let (first, last) = self.reach.unwrap_or((start, end));
        self.reach = Some((first.min(start), last.max(end)));
    }
}

/// Merges values that differ only by a row offset. The program must not have fused steps yet.
pub(super) fn join(program: &mut Program) {
    let count = program.steps.iter().filter(|step| matches!(step, Step::Apply { .. })).count();
    // Skip tiles with short rows. They occur if an input is transposed, or if the array's own rows are short.
    let has_rows =
        program.within.last().is_some_and(|row| row.len() >= TILE / 4) && program.transposed_axis().is_none();
    if !has_rows || program.whole_row.is_some() || program.has_dots() || count > OPERATIONS {
        return;
    }
    let (mut shared, positions) = find_shared(program, program.within.len() - 1);
    // If no two operations share a computation, rewriting the program would save nothing.
    if shared.iter().filter(|known| !known.inputs.is_empty()).count() == count {
        return;
    }
    for value in &program.results {
        let (number, start) = positions[*value];
        shared[number].extend(start, start);
    }
    // Iterate in reverse, because a value's `reach` is complete only after all of its readers have extended it.
    for number in (0..shared.len()).rev() {
        let Some((start, end)) = shared[number].reach else { continue };
        for (input, at) in shared[number].inputs.clone() {
            let (first, last) = if shared[input].is_constant { (0, 0) } else { (start + at, end + at) };
            shared[input].extend(first, last);
        }
    }
    rebuild(program, &shared, &positions);
}

/// Returns a program's shared computations, and the position of each value in one of them.
fn find_shared(program: &Program, row: usize) -> (Vec<Shared>, Vec<Position>) {
    let mut shared: Vec<Shared> = Vec::new();
    let mut positions = vec![(0, 0); program.sizes.len()];
    for (step, one) in program.steps.iter().enumerate() {
        let new = |inputs, is_constant| Shared { step, inputs, is_constant, reach: None };
        let (value, start, known, new) = match one {
            Step::Load { leaf, value } => {
                let loaded = &program.leaves[*leaf];
                let size = program.sizes[*value];
                let is_constant = loaded.strided_memory().is_some() && loaded.address.steps[row] == 0;
                let distance = |known: &Shared| match &program.steps[known.step] {
                    Step::Load { leaf, value: other } if program.sizes[*other] == size => {
                        distance(&program.leaves[*leaf], loaded, size)
                    }
                    _ => None,
                };
                let known =
                    shared.iter().enumerate().find_map(|(number, known)| Some((number, distance(known)?)));
                (*value, 0, known, new(Vec::new(), is_constant))
            }
            Step::Apply { kernel, inputs, outputs, .. } => {
                let inputs = || inputs.iter().map(|input| positions[*input]);
                let first = inputs().filter(|(input, _)| !shared[*input].is_constant).map(|(_, at)| at).min();
                // Measure the operands' offsets from the leftmost operand. Two operations that differ only by a shift
                // along the row then have equal inputs.
                let start = first.unwrap_or(0);
                let inputs = inputs()
                    .map(|(input, at)| (input, if shared[input].is_constant { 0 } else { at - start }));
                let inputs: Vec<Position> = inputs.collect();
                let is_same = |known: &Shared| {
                    let Step::Apply { kernel: other, .. } = program.steps[known.step] else { return false };
                    kernel.is_same(&other) && known.inputs == inputs
                };
                let known = shared.iter().position(is_same).map(|known| (known, start));
                (outputs[0], start, known, new(inputs, first.is_none()))
            }
            Step::Shift { .. } | Step::Rows { .. } | Step::Dots { .. } => continue,
        };
        positions[value] = known.unwrap_or((shared.len(), start));
        if known.is_none() {
            shared.push(new);
        }
    }
    (shared, positions)
}

/// Returns the offset from leaf `one` to leaf `other` along a row, in elements. Returns `None` unless both
/// leaves read rows of the same memory in the same way.
fn distance(one: &Leaf, other: &Leaf, size: usize) -> Option<isize> {
    let memory = one.strided_memory()?;
    let others = other.strided_memory()?;
    // The merged load also reads the elements between the two leaves, so both must lie in the same memory.
    let is_alike = one.address.steps == other.address.steps && memory.reach == others.reach;
    let start = |memory: &ElementMemory, leaf: &Leaf| memory.start.addr() as isize + leaf.address.base;
    let bytes = start(others, other) - start(memory, one);
    let distance = bytes / size.max(1) as isize;
    let is_near = one.address.steps.last() == Some(&(size as isize))
        && distance.abs() <= NEAR
        && distance * size as isize == bytes;
    (is_alike && (bytes == 0 || is_near)).then_some(distance)
}

/// Rewrites a program's steps so that each shared computation runs once.
fn rebuild(program: &mut Program, shared: &[Shared], positions: &[Position]) {
    let old = std::mem::take(&mut program.steps);
    let value = |known: &Shared| old[known.step].outputs()[0];
    let mut shifted = BTreeMap::new();
    let mut value_at = |program: &mut Program, (number, start): Position| {
        let known = &shared[number];
        let by = start - known.reach.map_or(0, |(first, _)| first);
        if by == 0 || known.is_constant {
            return value(known);
        }
        *shifted.entry((number, by)).or_insert_with(|| {
            let of = value(known);
            let value = program.sizes.len();
            program.sizes.push(program.sizes[of]);
            program.steps.push(Step::Shift { of, by: by as usize, value });
            value
        })
    };
    for known in shared {
        let Some((start, end)) = known.reach else { continue };
        match &old[known.step] {
            Step::Load { leaf, value } => {
                // Start the load at the leftmost offset. The load reads contiguous memory in place, so the
                // elements beyond the end of the tile are available too.
                program.leaves[*leaf].address.base += start * program.sizes[*value] as isize;
                program.steps.push(Step::Load { leaf: *leaf, value: *value });
            }
            Step::Apply { kernel, known: operation, outputs, .. } => {
                let inputs =
                    known.inputs.iter().map(|(input, at)| value_at(program, (*input, start + at))).collect();
                let outputs = outputs.clone();
                let more = (end - start) as usize;
                program.steps.push(Step::Apply { kernel: *kernel, known: *operation, inputs, outputs, more });
            }
            Step::Shift { .. } | Step::Rows { .. } | Step::Dots { .. } => {}
        }
    }
    let results = std::mem::take(&mut program.results);
    program.results = results.into_iter().map(|value| value_at(program, positions[value])).collect();
}
