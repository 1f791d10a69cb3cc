//! The quota, which is replicated state: a member's setting takes effect only through an entry of the log.
//!
//! In earlier formats, the log may contain commands before the first entry that sets a quota. These commands
//! are applied under the *initial* quota. The data directory records that quota, and a new member adopts it
//! from the peer that sends it the log.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::raft::RaftRole;
use coterie_core::replica::{Machine, ReplicaRequest, StateMachine};
use coterie_core::store::{KeyRange, RangeQuery, ReadAt, Revision, Store, StoreQuery};

use super::Driver;
use crate::node::log::LogLevel;

/// The time between two warnings that the store is full.
const FULL_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long a reader of the history may take for its next read, before `history_bytes` applies again.
const NEXT_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// `coterie archive` regularly reads this key at the revision that its archive has reached.
const ARCHIVE_KEY: &[u8] = b"coterie/archive";
/// The queue of the archivers' lock.
static ARCHIVE_LOCK: LazyLock<KeyRange> =
    LazyLock::new(|| KeyRange::prefix(Bytes::from_static(b"\0queue/lock/coterie/archive/")));

/// A member's view of the quota.
#[derive(Default)]
pub(super) struct QuotaState {
    /// The quota of the store, in bytes.
    present: u64,
    /// Whether the member has logged that its setting differs from `present`.
    has_warned: bool,
    /// When the member has last logged that the store is full.
    full_warning_at: Option<Instant>,
    /// Until when `history_bytes` is suspended for a read of several pages.
    long_read_until: Instant,
    /// The revision that an archiver has last reported, or 0 if none has reported to this member.
    archived: Revision,
    /// Until when that archiver counts as connected without its lock, which it releases while its storage fails.
    archiver_until: Instant,
    /// The initial quota of each peer: the one in force at the start of its log.
    pub(super) initial: BTreeMap<NodeId, u64>,
}

impl Driver {
    /// Announces the initial quota: the quota of the store before any entry is applied.
    pub(super) fn begin_quota(&mut self, initial: u64) {
        self.follow_quota(initial);
        self.network.share_initial_quota(initial);
    }

    /// If this member's log is empty, adopts the peer's initial quota, because the peer may send the first entries.
    #[inline]
    pub(super) fn adopt_initial_quota(&mut self, peer: NodeId) {
        if self.replica().raft().last().index == 0
            && let Some(&bytes) = self.work.quota.initial.get(&peer)
            && bytes != self.work.quota.present
        {
            // The quota is made durable before the entries, so that a restart applies them under the same quota.
            if let Err(failure) = self.directory.write_initial_quota(bytes) {
                return self.fail(failure);
            }
            self.with_machine(|machine| machine.state_mut().set_quota(bytes));
            self.begin_quota(bytes);
        }
    }

    /// Notifies the replica when the quota changes, and warns if this member's `quota` setting has no effect.
    pub(super) fn follow_quota(&mut self, present: u64) {
        let before = self.work.quota.present;
        let wanted = self.config.quota.unwrap_or(present);
        if present != before {
            self.work.quota.present = present;
            self.work.quota.has_warned = false;
            self.ask([ReplicaRequest::Quota { present, wanted }]);
            if before > 0 {
                self.log(LogLevel::Info, format!("the quota is {present} bytes"));
            }
        }
        // Do not warn until an entry of the current term is applied, because older entries may set an outdated quota.
        if wanted != present && !self.work.quota.has_warned && self.is_store_current() && !self.awaits_quota()
        {
            self.work.quota.has_warned = true;
            let text = format!(
                "has the setting `quota` {wanted}, but the cluster's quota is {present} bytes. The leader's setting \
                 counts: give all members the same"
            );
            self.log(LogLevel::Warning, text);
        }
    }

    /// Notes a query at a fixed revision. A range may be a page of a backup, and [`ARCHIVE_KEY`] is an archiver's report.
    pub(super) fn note_read_of_history(&mut self, query: &Bytes) {
        if self.config.history_bytes.is_none() {
            return;
        }
        let Ok(StoreQuery::Range(RangeQuery { keys, past: ReadAt::At(revision), .. })) =
            StoreQuery::of_request(query)
        else {
            return;
        };
        let until = self.work.now + NEXT_READ_TIMEOUT;
        match keys {
            KeyRange::One(key) if key == ARCHIVE_KEY => {
                self.work.quota.archiver_until = until;
                if std::mem::replace(&mut self.work.quota.archived, revision) != revision {
                    // No further write may come to start the compaction.
                    self.change_store(|machine| machine.crowded().into_iter().collect());
                }
            }
            KeyRange::One(_) => {}
            _ => self.work.quota.long_read_until = until,
        }
    }

    /// Applies `history_bytes`, except during a backup, and to the changes that a connected archiver still needs.
    pub(super) fn bound_history(&self, machine: &mut Machine<Store>) {
        let Some(bytes) = self.config.history_bytes else { return };
        let QuotaState { long_read_until, archived, archiver_until, .. } = self.work.quota;
        let bytes = if self.work.now < long_read_until { u64::MAX } else { bytes };
        // The lock also shows an archiver that is paused, or connected to another member. After
        // a start, it may be among the entries that are about to be applied.
        let may_be_locked = machine.applied().term != self.replica().raft().term();
        let has_archiver =
            self.work.now < archiver_until || may_be_locked || machine.state().has_key_in(&ARCHIVE_LOCK);
        machine.state_mut().bound_history(bytes, if has_archiver { archived } else { Revision::MAX });
    }

    /// Logs that the store refuses writes, unless that was logged recently or is only replayed from the log.
    pub(super) fn warn_of_full_store(&mut self, bytes: u64) {
        let now = self.work.now;
        let is_due = self.work.quota.full_warning_at.is_none_or(|last| last + FULL_WARNING_INTERVAL <= now);
        if is_due && self.is_store_current() {
            self.work.quota.full_warning_at = Some(now);
            let quota = self.work.quota.present;
            let text = format!(
                "refuses writes that do not fit: the store uses {bytes} of {quota} bytes. Delete keys, or raise the quota"
            );
            self.log(LogLevel::Warning, text);
        }
    }

    /// Returns whether this member may be about to change the quota. If so, commands are held until the
    /// change is applied, so that the first commands after a restart are not checked against the old quota.
    #[inline]
    pub(super) fn awaits_quota(&self) -> bool {
        let raft = self.replica().raft();
        self.config.quota.is_some_and(|wanted| wanted != self.work.quota.present)
            && (raft.role() == RaftRole::Leader || raft.leader().is_none())
    }
}
