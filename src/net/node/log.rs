//! A member's diagnostic log. Every record is passed to the host program's logger. The latest records are
//! also kept in memory for `coterie logs`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coterie_core::base::time::Instant;

use super::clock;

/// How urgent a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum LogLevel {
    Debug,
    Info,
    Warning,
    Error,
}

#[derive(Clone, Debug)]
pub(super) struct MemberRecord {
    /// The record's sequence number, which restarts at 0 whenever the member starts.
    pub(super) number: u64,
    /// Monotonic time, because the wall clock may be adjusted later.
    pub(super) time: Instant,
    pub(super) level: LogLevel,
    pub(super) text: String,
}

pub(super) struct MemberLog {
    member: String,
    /// One queue per level, so that a flood of records about client connections does not evict the record of an
    /// election.
    records: RefCell<[VecDeque<MemberRecord>; 4]>,
    next: Cell<u64>,
    /// When [`MemberLog::once`] last logged each text.
    recent: RefCell<BTreeMap<String, Instant>>,
}

/// The maximum number of records kept per level, and the maximum number of texts in `recent`.
const RECORDS_MAX: usize = 1000;
/// The minimum time before [`MemberLog::once`] logs the same text again.
const QUIET: Duration = Duration::from_secs(60);

impl MemberLog {
    pub(super) fn new(member: String) -> Self {
        Self { member, records: RefCell::default(), next: Cell::new(0), recent: RefCell::default() }
    }

    pub(super) fn write(&self, level: LogLevel, text: String) {
        // Texts contain untrusted names, which must not inject line breaks or terminal escape sequences.
        let text =
            if text.contains(char::is_control) { text.replace(char::is_control, "\u{fffd}") } else { text };
        let member = &self.member;
        match level {
            LogLevel::Debug => tracing::debug!(target: "coterie::node", "{member}: {text}"),
            LogLevel::Info => tracing::info!(target: "coterie::node", "{member}: {text}"),
            LogLevel::Warning => tracing::warn!(target: "coterie::node", "{member}: {text}"),
            LogLevel::Error => tracing::error!(target: "coterie::node", "{member}: {text}"),
        }
        let records = &mut self.records.borrow_mut()[level as usize];
        if records.len() == RECORDS_MAX {
            records.pop_front();
        }
        let number = self.next.replace(self.next.get() + 1);
        records.push_back(MemberRecord { number, time: clock::now(), level, text });
    }

    /// Logs a recurring message, such as one for each retry, at most once a minute.
    pub(super) fn once(&self, level: LogLevel, text: String) {
        let mut recent = self.recent.borrow_mut();
        let now = clock::now();
        if recent.get(&text).is_some_and(|logged| now < *logged + QUIET) {
            return;
        }
        // Texts contain addresses and names from outside, so `recent` must be bounded. Clearing it means that some
        // texts are logged again early.
        if recent.len() == RECORDS_MAX {
            recent.clear();
        }
        recent.insert(text.clone(), now);
        self.write(level, text);
    }

    /// Returns the records numbered `first` or higher, in order.
    pub(super) fn since(&self, first: u64) -> Vec<MemberRecord> {
        let records = self.records.borrow();
        let mut newer: Vec<_> =
            records.iter().flatten().filter(|record| record.number >= first).cloned().collect();
        newer.sort_by_key(|record| record.number);
        newer
    }
}
