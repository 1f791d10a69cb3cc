//! The last stage of the compiler: it fuses the steps of a program, and gives their values buffers.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use super::dots::Summed;
use super::kernel::{self, Fusible};
use super::program::{DOTS_ROW, Program, RowOperation, Step, TILE};
use super::ufunc::ElementLoop;

impl Program {
    /// Fuses steps that can be computed together, and assigns a buffer to each value.
    pub(super) fn finish(mut self) -> Self {
        self.is_column = vec![false; self.sizes.len()];
        self.has_columns = self.whole_row.is_some() || self.computes_columns();
        if self.has_columns {
            self.find_columns();
        }
        self.join_sines();
        self.join_sums();
        self.assign_buffers();
        self.plan_tiles();
        self
    }

    /// Whether a loop would otherwise repeat its work for each element of a short row.
    fn computes_columns(&self) -> bool {
        let mut is_constant = BTreeMap::new();
        let mut is_computed = false;
        for step in &self.steps {
            match step {
                Step::Load { leaf, value } if self.leaves[*leaf].is_column() => {
                    is_constant.insert(*value, self.leaves[*leaf].is_constant());
                }
                Step::Apply { inputs, outputs, .. }
                    if inputs.iter().all(|input| is_constant.contains_key(input)) =>
                {
                    is_computed |= inputs.iter().any(|input| !is_constant[input]);
                    is_constant.insert(outputs[0], !is_computed);
                }
                Step::Dots { summed: Summed::Columns, inputs, .. } => {
                    is_computed |= inputs[1..].iter().any(|input| is_constant.contains_key(input));
                }
                Step::Shift { .. } => return false,
                _ => {}
            }
        }
        let longest = if self.has_dots() { DOTS_ROW } else { TILE / 2 };
        is_computed && self.within.last().is_some_and(|row| (2..=longest).contains(&row.len()))
    }

    /// Finds the values that are computed only once for each row, and repeats them where a step needs whole rows.
    fn find_columns(&mut self) {
        let mut constants = BTreeSet::new();
        let mut repeated = BTreeMap::new();
        for mut step in mem::take(&mut self.steps) {
            let is_column = match &mut step {
                Step::Load { leaf, value } => {
                    if self.leaves[*leaf].is_constant() {
                        constants.insert(*value);
                    }
                    self.leaves[*leaf].is_column()
                }
                Step::Apply { inputs, .. } if inputs.iter().all(|input| self.is_column[*input]) => true,
                Step::Apply { inputs, .. } => {
                    for input in inputs.iter_mut().filter(|input| !constants.contains(*input)) {
                        *input = self.with_whole_rows(*input, &mut repeated);
                    }
                    false
                }
                Step::Rows { operation, of, .. } => {
                    *of = self.with_whole_rows(*of, &mut repeated);
                    matches!(operation, RowOperation::Reduce(_))
                }
                Step::Dots { summed, inputs, value, .. } => {
                    for input in inputs.iter_mut().take(if *summed == Summed::Columns { 1 } else { 2 }) {
                        *input = self.with_whole_rows(*input, &mut repeated);
                    }
                    // A sink takes the sums as they are.
                    !self.summed.keys().any(|result| self.results[*result] == *value)
                }
                Step::Shift { .. } => false,
            };
            self.is_column[step.outputs()[0]] = is_column;
            self.steps.push(step);
        }
        for at in 0..self.results.len() {
            self.results[at] = self.with_whole_rows(self.results[at], &mut repeated);
        }
    }

    /// Returns a value that has all elements of `of`. `repeated` holds the earlier results.
    fn with_whole_rows(&mut self, of: usize, repeated: &mut BTreeMap<usize, usize>) -> usize {
        if !self.is_column[of] {
            return of;
        }
        *repeated.entry(of).or_insert_with(|| {
            let value = self.sizes.len();
            self.sizes.push(self.sizes[of]);
            self.is_column.push(false);
            self.steps.push(Step::Rows { operation: RowOperation::Repeat, of, value });
            value
        })
    }

    fn assign_buffers(&mut self) {
        // Maps each value to the owner of its buffer. A `Shift` result shares the buffer of the value that it shifts.
        let mut owners: Vec<usize> = (0..self.sizes.len()).collect();
        let mut last = vec![0; self.sizes.len()];
        for (at, step) in self.steps.iter().enumerate() {
            match step {
                Step::Apply { .. } | Step::Rows { .. } | Step::Dots { .. } => {
                    step.inputs().iter().for_each(|value| last[owners[*value]] = at);
                }
                Step::Shift { of, value, .. } => owners[*value] = owners[*of],
                Step::Load { .. } => {}
            }
        }
        for value in &self.results {
            // Results are read after the last step, so their buffers are never reused.
            last[owners[*value]] = usize::MAX;
        }
        self.buffers = vec![usize::MAX; self.sizes.len()];
        let mut free: Vec<usize> = Vec::new();
        for (at, step) in self.steps.iter().enumerate() {
            if let Step::Shift { of, value, .. } = step {
                self.buffers[*value] = self.buffers[*of];
                continue;
            }
            if let Step::Load { leaf, value } = step
                && self.leaves[*leaf].repeats_rows()
            {
                // The next tile may need the same elements, so no other value uses this buffer.
                last[*value] = usize::MAX;
                self.buffers[*value] = self.widths.len();
                self.widths.push(self.sizes[*value]);
                continue;
            }
            for value in step.outputs() {
                let size = self.sizes[*value];
                // The buffer that was freed last is most likely in the cache.
                let slot = free.iter().rposition(|buffer| self.widths[*buffer] == size);
                self.buffers[*value] = slot.map_or(self.widths.len(), |slot| free.remove(slot));
                if slot.is_none() {
                    self.widths.push(size);
                }
            }
            // Operands are freed after the outputs have their buffers, because a kernel's outputs and
            // operands must not overlap.
            for value in step.inputs().iter().chain(step.outputs()) {
                let owner = owners[*value];
                let buffer = self.buffers[owner];
                if last[owner] <= at && !free.contains(&buffer) {
                    free.push(buffer);
                }
            }
        }
    }

    /// Fuses the sine and the cosine of the same value, which together cost little more than one of them.
    fn join_sines(&mut self) {
        let steps = &mut self.steps;
        for at in 0..steps.len() {
            // Use `get`, because each fusion shortens the list, so `at` may be out of range.
            let wanted = match steps.get(at).and_then(Step::fusible) {
                Some((Fusible::Sine, inputs)) => (Fusible::Cosine, inputs),
                Some((Fusible::Cosine, inputs)) => (Fusible::Sine, inputs),
                _ => continue,
            };
            if let Some(other) = (at + 1..steps.len()).find(|other| steps[*other].fusible() == Some(wanted))
                && let Step::Apply { outputs: others, more: longer, .. } = steps.remove(other)
                && let Step::Apply { kernel, known, outputs, more, .. } = &mut steps[at]
            {
                *kernel = ElementLoop::Own(kernel::sin_cos());
                *more = longer.max(*more);
                outputs.extend(others);
                // The fused loop writes the sine first.
                if known.take() == Some(Fusible::Cosine) {
                    outputs.reverse();
                }
            }
        }
    }

    /// Fuses a product, sum or difference into its only user, if that user is a sum or difference. The
    /// intermediate result then stays in a register.
    fn join_sums(&mut self) {
        let mut uses = vec![0; self.sizes.len()];
        for value in self.steps.iter().flat_map(Step::inputs).chain(&self.results) {
            uses[*value] += 1;
        }
        let mut at = 0;
        while at < self.steps.len() {
            if let Some((earlier, fused)) = self.fused_sum(at, &uses) {
                // Put the fused step at the later step's position, where all three operands are already computed.
                self.steps[at] = fused;
                self.steps.remove(earlier);
            } else {
                at += 1;
            }
        }
    }

    /// Returns the index of an earlier step that can be fused into the step `at`, and the step that does both.
    fn fused_sum(&self, at: usize, uses: &[usize]) -> Option<(usize, Step)> {
        let Self { leaves, steps, .. } = self;
        let Step::Apply { known: Some(sum), inputs, outputs, more, .. } = &steps[at] else { return None };
        // Fused loops compute `first ± other`, where `first` is the earlier step. Only a sum can try both orders.
        let sides: &[(usize, usize)] = match sum {
            Fusible::Sum => &[(inputs[0], inputs[1]), (inputs[1], inputs[0])],
            Fusible::Difference => &[(inputs[0], inputs[1])],
            _ => return None,
        };
        // Search backward, because an operand is usually computed just before its use.
        let writer = |value: usize| steps[..at].iter().rposition(|step| step.outputs() == [value]);
        let is_number = |step: &Step| matches!(step, Step::Load { leaf, .. } if leaves[*leaf].is_constant());
        sides.iter().find_map(|&(first, other)| {
            let earlier = writer(first).filter(|_| uses[first] == 1)?;
            let (known, &[a, b]) = steps[earlier].fusible()? else { return None };
            let kernel = ElementLoop::Own(kernel::with_sum(known, *sum == Fusible::Sum)?);
            // The fused loop is vectorized only if its first operand is an array, so a constant goes second.
            let swaps = writer(a).is_some_and(|at| is_number(&steps[at]));
            let inputs = if swaps { vec![b, a, other] } else { vec![a, b, other] };
            let fused = Step::Apply { kernel, known: None, inputs, outputs: outputs.clone(), more: *more };
            (!swaps || known != Fusible::Difference).then_some((earlier, fused))
        })
    }
}
