//! The limits that hold for a queue's tasks: for each, the lowest that a living worker has registered.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Profile, RateRule};

#[derive(Clone, Debug, Default)]
pub(super) struct Limits {
    concurrency: BTreeMap<String, u64>,
    /// The lowest rate of each task.
    task_rates: BTreeMap<String, RateRule>,
    /// The lowest rate for each key. Tasks that have the same key share one allowance.
    key_rates: BTreeMap<Bytes, RateRule>,
}

impl Limits {
    pub(super) fn of<'a>(profiles: impl Iterator<Item = &'a Profile>) -> Self {
        let mut limits = Self::default();
        for rule in profiles.flat_map(|profile| &profile.tasks) {
            if let Some(concurrency) = rule.concurrency {
                let lowest = limits.concurrency.entry(rule.task.clone()).or_insert(concurrency);
                *lowest = concurrency.min(*lowest);
            }
            if let Some(rate) = &rule.rate {
                lower(limits.task_rates.entry(rule.task.clone()).or_insert_with(|| rate.clone()), rate);
                lower(limits.key_rates.entry(rate.key.clone()).or_insert_with(|| rate.clone()), rate);
            }
        }
        limits
    }

    pub(super) fn concurrency(&self, task: &str) -> Option<u64> {
        self.concurrency.get(task).copied()
    }

    pub(super) fn rate(&self, task: &str) -> Option<&RateRule> {
        self.key_rates.get(&self.task_rates.get(task)?.key)
    }
}

fn lower(lowest: &mut RateRule, rate: &RateRule) {
    // Both sides are multiplied by both periods.
    let rank = |one: &RateRule, other: &RateRule| (u128::from(one.n) * u128::from(other.per), one.n);
    if rank(rate, lowest) < rank(lowest, rate) {
        *lowest = rate.clone();
    }
}
