//! Shrinks a failing run to one with the *same* failure but fewer faults, a shorter duration and rounder numbers.
//!
//! A run depends only on its fault plan, so this module is independent of the protocol. The caller's `trial`
//! function reports whether a plan still fails in the same way, and when. The shrinking passes are ordered as in the
//! Hypothesis library (`MacIver` and Donaldson, "Test-case reduction via test-case generation", ECOOP 2020):
//! first delete faults, in blocks that halve in size (Zeller and Hildebrandt, "Simplifying and isolating
//! failure-inducing input", 2002), then reduce the remaining values.
//!
//! A change is kept only if the run fails no later than before, so the time to the failure only decreases. Some passes
//! shorten that time directly, by moving all faults earlier together. Faults that begin after the failure are removed.

use std::collections::BTreeSet;
use std::time::Duration;

use super::faults::{Fault, FaultKind, FaultPlan, Links};
use super::latency::nanos;
use super::trace::of_debug;
use crate::base::id::NodeId;
use crate::base::random::Random;
use crate::base::time::Instant;

/// The outcome of a trial run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShrinkTrial {
    /// The run failed in the same way as the original. Holds the time from the start of the run to the failure.
    Same(Duration),
    /// Another failure, or none.
    Different,
    /// The caller wants no more trials.
    Stop,
}

/// A failing run after shrinking.
#[derive(Clone, Debug, PartialEq)]
pub struct Shrunk {
    /// The faults that are left.
    pub plan: FaultPlan,
    /// The time from the beginning of the run to the failure.
    pub length: Duration,
    /// The number of trial runs.
    pub trials: u64,
    /// True if shrinking ended because nothing smaller was found; false if the caller stopped it.
    pub exhausted: bool,
}

/// Shrinks a failing run. `plan` holds the run's faults, and `length` is its time to failure. `trial` runs a
/// plan for at most the given time. Returns `None` if the unchanged plan does not fail again, which means
/// that the run is not deterministic.
pub fn shrink(
    plan: &FaultPlan,
    length: Duration,
    trial: impl FnMut(&FaultPlan, Duration) -> ShrinkTrial,
) -> Option<Shrunk> {
    // Fix each fault's random seed (its `key`), so that removing a fault does not change the draws of the others.
    let original = FaultPlan::new(plan.faults.iter().cloned());
    let mut shrinker = Shrinker {
        plan: original.clone(),
        original,
        length,
        trial,
        trials: 0,
        stopped: false,
        tried: BTreeSet::new(),
        // Seed the generator from the plan, so that the same failure always shrinks to the same result.
        random: Random::new(of_debug(&plan.faults)),
    };
    if !shrinker.try_plan(shrinker.plan.clone(), length) {
        return None;
    }
    shrinker.run();
    let Shrinker { plan, length, trials, stopped, .. } = shrinker;
    Some(Shrunk { plan, length, trials, exhausted: !stopped })
}

struct Shrinker<T> {
    original: FaultPlan,
    plan: FaultPlan,
    length: Duration,
    trial: T,
    trials: u64,
    stopped: bool,
    /// The digests of the `(plan, time limit)` pairs that did not reproduce the failure.
    tried: BTreeSet<u64>,
    random: Random,
}

/// Plans with at most this many faults also go through the more thorough passes.
const FEW: usize = 24;
/// The shrinker does not try to shorten a run that is already shorter than this.
const AT_ONCE: Duration = Duration::from_millis(2);
/// The number of trials in a randomised pass.
const RANDOM_TRIALS: u32 = 96;
/// The number of faults that `draw` puts into a plan.
const DRAWN: u64 = 8;

impl<T: FnMut(&FaultPlan, Duration) -> ShrinkTrial> Shrinker<T> {
    fn run(&mut self) {
        self.sort();
        // One pass may help another to shrink further, so repeat all passes until the plan stops changing.
        loop {
            let before = (self.plan.clone(), self.length);
            let end = Instant::ZERO + self.length;
            // Faults that begin after the failure cannot have caused it.
            self.tries(|faults| faults.retain(|fault| fault.start <= end));
            self.delete();
            self.bisect();
            self.close_gaps();
            self.thin();
            self.delete();
            if self.plan.faults.len() <= FEW {
                self.shuffle();
                self.shorten();
                self.simplify();
                self.delete();
            }
            if self.stopped || before == (self.plan.clone(), self.length) {
                break;
            }
        }
        // These two passes make the plan readable, not smaller, so they run once at the end.
        self.rename();
        self.round();
    }

    /// Runs a plan for at most `within`. If it fails in the same way, makes it the current plan and returns true.
    fn try_plan(&mut self, plan: FaultPlan, within: Duration) -> bool {
        let digest = of_debug(&(&plan, within));
        // Skip plans that were already tried. A run is a function of its plan, and the passes propose the same plans in
        // each round.
        if self.stopped || self.tried.contains(&digest) {
            return false;
        }
        self.trials += 1;
        match (self.trial)(&plan, within) {
            ShrinkTrial::Same(length) => {
                self.plan = plan;
                self.length = length.min(within);
                true
            }
            ShrinkTrial::Different => {
                self.tried.insert(digest);
                false
            }
            ShrinkTrial::Stop => {
                self.stopped = true;
                false
            }
        }
    }

    /// Runs the current plan with `change` applied. Keeps the change and returns true if it fails in the same way.
    fn tries(&mut self, change: impl FnOnce(&mut Vec<Fault>)) -> bool {
        if self.stopped {
            return false;
        }
        let mut plan = self.plan.clone();
        change(&mut plan.faults);
        plan != self.plan && self.try_plan(plan, self.length)
    }

    /// Sorts the faults by their starts, and returns whether they are sorted. This needs a trial like any other
    /// change, because a `Heal` cancels only the faults that are listed before it.
    fn sort(&mut self) -> bool {
        self.tries(|faults| faults.sort_by_key(|fault| fault.start));
        self.plan.faults.is_sorted_by_key(|fault| fault.start)
    }

    /// Removes faults, in large blocks at first. Starts from the end of the plan, since a failure is less
    /// likely to depend on late faults.
    fn delete(&mut self) {
        let mut size = self.plan.faults.len().div_ceil(2);
        while size > 0 {
            let mut end = self.plan.faults.len();
            while end > 0 {
                let start = end.saturating_sub(size);
                self.tries(|faults| drop(faults.drain(start..end)));
                // Work backwards, so that removing a block does not shift the blocks that are still to be tried.
                end = start.min(self.plan.faults.len());
            }
            size /= 2;
        }
    }

    /// Scales down all start times by the same factor, so that the run fails in a fraction of the time.
    fn bisect(&mut self) {
        for eighths in 1..8 {
            if self.stopped || self.length < AT_ONCE {
                return;
            }
            let mut plan = self.plan.clone();
            for fault in &mut plan.faults {
                fault.start = Instant::from_nanos(part(fault.start.as_nanos(), eighths));
            }
            // Scale the time limit by the same factor, and add 1/8 of the run's length as slack. Cap the
            // limit at 7/8 of that length, so that an accepted plan always fails sooner.
            let within = Duration::from_nanos(part(nanos(self.length), (eighths + 1).min(7)));
            self.try_plan(plan, within);
        }
    }

    /// Shortens the gaps between the starts of faults.
    fn close_gaps(&mut self) {
        // Sort first, because `shuffle` leaves the start times unordered and the gaps must not be negative.
        if !self.sort() {
            return;
        }
        for index in 0..self.plan.faults.len() {
            let before = index.checked_sub(1).map_or(0, |last| self.plan.faults[last].start.as_nanos());
            let gap = self.plan.faults[index].start.as_nanos() - before;
            // Try the largest reduction first. Gaps below a millisecond are not worth a trial.
            for eighths in [8, 7, 6, 4, 2] {
                let advance = |fault: &mut Fault| {
                    fault.start = Instant::from_nanos(fault.start.as_nanos() - part(gap, eighths));
                };
                if gap < 1_000_000 || self.tries(|faults| faults[index..].iter_mut().for_each(advance)) {
                    break;
                }
            }
        }
    }

    /// Removes many random faults at once. This helps when the failure depends on timing. Removing any single
    /// fault may then hide the failure, yet a random half of the faults may happen to reproduce it.
    fn thin(&mut self) {
        for attempt in 0..RANDOM_TRIALS {
            if self.stopped || self.plan.faults.len() <= FEW {
                return;
            }
            // Alternate between keeping about 1/2 and about 3/4 of the faults.
            let kept = if attempt % 2 == 0 { 2 } else { 3 };
            let faults = self.plan.faults.iter().filter(|_| self.random.below(4) < kept).cloned().collect();
            self.tries(|all| *all = faults);
        }
    }

    /// Draws new start times. Most failures need both specific faults and unlucky timing, and new start times may
    /// produce that timing sooner. Each trial must fail within three quarters of the current time to failure.
    fn shuffle(&mut self) {
        for attempt in 0..RANDOM_TRIALS {
            if self.stopped || self.length < AT_ONCE {
                return;
            }
            let mut plan = self.plan.clone();
            // More faults make unlucky timing more likely, so some attempts draw new faults from the current plan or
            // from the original one.
            match attempt % 4 {
                1 => plan.faults = draw(&plan.faults, &mut self.random),
                3 => plan.faults = draw(&self.original.faults, &mut self.random),
                _ => {}
            }
            let within = self.length / 4 * 3;
            for fault in &mut plan.faults {
                fault.start = Instant::from_nanos(self.random.below(nanos(within).max(1)));
            }
            let before = (self.plan.clone(), self.length);
            if self.try_plan(plan, within) && self.plan.faults.len() > before.0.faults.len() {
                self.delete();
                if self.plan.faults.len() > before.0.faults.len() {
                    // Undo the change: a plan that fails sooner but needs more faults is not simpler.
                    (self.plan, self.length) = before;
                }
            }
        }
    }

    /// Halves the length of each fault repeatedly, until the run no longer fails in the same way.
    fn shorten(&mut self) {
        for index in 0..self.plan.faults.len() {
            loop {
                let fault = &self.plan.faults[index];
                // Cut the fault off at the time of the failure, since nothing after that matters. That way
                // even an endless fault is short after one step.
                let left = (Instant::ZERO + self.length).since(fault.start);
                let shorter = fault.length.min(left) / 2;
                if shorter < Duration::from_millis(1) || !self.tries(|faults| faults[index].length = shorter)
                {
                    break;
                }
            }
        }
    }

    /// Replaces the kind of each fault by a simpler version, if the failure stays the same.
    fn simplify(&mut self) {
        for index in 0..self.plan.faults.len() {
            for kind in simpler_kinds(&self.plan.faults[index].kind) {
                self.tries(|faults| faults[index].kind = kind);
            }
        }
    }

    /// Rounds starts and lengths to readable numbers.
    fn round(&mut self) {
        const STEPS: [u64; 4] = [1_000_000_000, 100_000_000, 10_000_000, 1_000_000];
        for index in 0..self.plan.faults.len() {
            // Try the roundest number first.
            for step in STEPS {
                let start = self.plan.faults[index].start.as_nanos();
                let below = start / step * step;
                let above = start.div_ceil(step) * step;
                let mut at = |start| self.tries(|faults| faults[index].start = Instant::from_nanos(start));
                if at(below) || at(above) {
                    break;
                }
            }
            for step in STEPS {
                let length = self.plan.faults[index].length;
                if length == Fault::FOR_EVER {
                    break;
                }
                let length = Duration::from_nanos(nanos(length).div_ceil(step) * step);
                if self.tries(|faults| faults[index].length = length) {
                    break;
                }
            }
        }
    }

    /// Resets each fault's `key` (its random seed) to the default, its position, so that a printed plan can omit keys.
    fn rename(&mut self) {
        // A new key changes a fault's random draws, so the failure may disappear. Try all keys at once, and
        // fall back to one key at a time.
        if !self.tries(|faults| faults.iter_mut().zip(1..).for_each(|(fault, key)| fault.key = key)) {
            for index in 0..self.plan.faults.len() {
                self.tries(|faults| faults[index].key = index as u64 + 1);
            }
        }
    }
}

/// Draws `DRAWN` faults from the list, with replacement, and gives each its own key. An empty list gives no faults.
fn draw(from: &[Fault], random: &mut Random) -> Vec<Fault> {
    let count = if from.is_empty() { 0 } else { DRAWN };
    (1..=count).map(|key| Fault { key, ..from[random.below(from.len() as u64) as usize].clone() }).collect()
}

/// Returns `eighths` eighths of `of`.
const fn part(of: u64, eighths: u64) -> u64 {
    (of as u128 * eighths as u128 / 8) as u64
}

/// Returns simpler versions of a fault, which affect one process instead of several, or all messages instead
/// of some.
fn simpler_kinds(kind: &FaultKind) -> Vec<FaultKind> {
    let singles = |nodes: &[NodeId]| {
        let several = if nodes.len() > 1 { nodes.to_vec() } else { Vec::new() };
        several.into_iter().map(|node| vec![node])
    };
    match kind {
        FaultKind::Partition { side } => singles(side).map(|side| FaultKind::Partition { side }).collect(),
        FaultKind::OneWay { from, to } => {
            let senders = singles(from).map(|from| FaultKind::OneWay { from, to: to.clone() });
            senders.chain(singles(to).map(|to| FaultKind::OneWay { from: from.clone(), to })).collect()
        }
        FaultKind::Bridge { left, right } => {
            let lefts = singles(left).map(|left| FaultKind::Bridge { left, right: right.clone() });
            lefts.chain(singles(right).map(|right| FaultKind::Bridge { left: left.clone(), right })).collect()
        }
        FaultKind::Drop { on, rate } if *rate < 1.0 || *on != Links::ALL => {
            vec![FaultKind::Drop { on: *on, rate: 1.0 }]
        }
        // The receiver rejects a damaged message, so a `Drop` has the same effect and is easier to understand.
        FaultKind::Corrupt { on, rate } if *rate < 1.0 => vec![FaultKind::Drop { on: *on, rate: 1.0 }],
        FaultKind::Duplicate { on, rate } if *rate < 1.0 => vec![FaultKind::Duplicate { on: *on, rate: 1.0 }],
        _ => Vec::new(),
    }
}
