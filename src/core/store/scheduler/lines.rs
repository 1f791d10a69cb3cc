//! The order of the jobs of one line, which run one at a time.
//!
//! A job that has started stays first until it ends for good, so also between its tries. Jobs without a delay follow in
//! the order of the revisions in which they were added or their arguments ended, which depends on no clock. A delayed
//! job goes ahead of those that were added after it became due.

use std::collections::BTreeSet;

use super::{Item, Path, Revision, Time, toggle};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// From format 12 on. A job that waits for its arguments again leaves its line, and may come back while one runs.
    Running,
    Started,
    Undelayed,
    Delayed,
}

/// A job's stage, its rank within that stage, its path, and the time at which it joins the line.
pub(super) type LinePosition = (Stage, (u64, u64), Path, Time);

#[derive(Clone, Debug, Default)]
pub(super) struct Line {
    jobs: BTreeSet<LinePosition>,
    first: Option<Path>,
}

impl Line {
    pub(super) fn position(
        path: &Path,
        item: &Item,
        (first_due, ended): (Time, Revision),
        is_running: bool,
    ) -> LinePosition {
        let (stage, time) = match item.due {
            _ if is_running => (Stage::Running, first_due),
            _ if item.has_started => (Stage::Started, first_due),
            0 => return (Stage::Undelayed, (item.created.max(ended), item.created), path.clone(), first_due),
            due => (Stage::Delayed, due),
        };
        (stage, (time, item.created), path.clone(), time)
    }

    /// Adds or removes a job. [`Self::first`] stays as it is until [`Self::set_first`].
    pub(super) fn change(&mut self, position: LinePosition, is_added: bool) {
        toggle(&mut self.jobs, position, is_added);
    }

    pub(super) fn compute_first(&self) -> Option<Path> {
        let (stage, _, path, joined) = self.jobs.first()?;
        let delayed = self.jobs.range((Stage::Delayed, (0, 0), Path::default(), 0)..).next();
        let earlier = delayed.filter(|(.., due)| *stage == Stage::Undelayed && due < joined);
        Some(earlier.map_or(path, |(_, _, path, _)| path).clone())
    }

    pub(super) const fn first(&self) -> Option<&Path> {
        self.first.as_ref()
    }

    pub(super) fn set_first(&mut self, first: Path) {
        self.first = Some(first);
    }
}
