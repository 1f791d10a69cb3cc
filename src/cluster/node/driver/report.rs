//! What a member tells `coterie doctor`, `coterie logs` and the metrics about itself.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::CString;
use std::fmt::Display;
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use super::Driver;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::cluster::node::clock;
use crate::cluster::node::directory::quoted;
use crate::cluster::node::latency::{BUCKET_BOUNDS, LatencyHistogram};
use crate::cluster::node::open_files::soft_limit;
use crate::cluster::node::requests::RequestKind;
use crate::cluster::store::Caller;

/// What a member has observed of its disk, its peers and its requests.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) started: Instant,
    /// When the running sync of the write-ahead log began.
    pub(super) syncing: Option<Instant>,
    /// When the last syncs ended, and how long they took.
    syncs: VecDeque<(Instant, Duration)>,
    /// When each peer was heard last.
    pub(super) heard: BTreeMap<NodeId, Instant>,
    reads: LatencyHistogram,
    writes: LatencyHistogram,
}

/// The number of syncs in a row that must be slow: any disk is slow once in a while.
const SYNCS_KEPT: usize = 3;
/// The time after which syncs say nothing about the disk any more.
const SYNCS_COUNT_FOR: Duration = Duration::from_secs(600);

impl Observations {
    pub(super) fn note_sync(&mut self, now: Instant) {
        let Some(began) = self.syncing.take() else { return };
        if self.syncs.len() == SYNCS_KEPT {
            self.syncs.pop_front();
        }
        self.syncs.push_back((now, now.since(began)));
    }

    /// Records the latency of a request, unless it is one that may wait for other clients.
    pub(super) fn note_answer(&mut self, kind: RequestKind, began: Instant) {
        let histogram = match kind {
            RequestKind::Read => &mut self.reads,
            RequestKind::Write | RequestKind::Grant => &mut self.writes,
            RequestKind::Watch | RequestKind::Other => return,
        };
        histogram.record(clock::now().since(began));
    }

    fn latency(&self) -> String {
        let shown = |histogram: &LatencyHistogram| {
            let counts = list(histogram.counts.map(|count| count.to_string()));
            object([("counts", counts), ("sum", histogram.sum.as_secs_f64().to_string())])
        };
        let bounds = list(BUCKET_BOUNDS.map(|micros| (micros as f64 / 1e6).to_string()));
        object([("bounds", bounds), ("read", shown(&self.reads)), ("write", shown(&self.writes))])
    }

    /// Returns the time of the fastest of the last syncs.
    fn sync_time(&self, now: Instant) -> Option<Duration> {
        let is_known = self.syncs.len() == SYNCS_KEPT && now < self.syncs[0].0 + SYNCS_COUNT_FOR;
        self.syncs.iter().map(|(_, took)| *took).min().filter(|_| is_known)
    }
}

impl Driver {
    /// Returns an object of JSON. It has the records of the log from number `first` on, unless the caller may not read them:
    /// they name keys and users.
    pub(super) fn report(&self, caller: &Caller, first: u64) -> String {
        let (now, seen, config) = (clock::now(), &self.work.observations, &self.config);
        let age = |then: Instant| now.since(then).as_secs_f64();
        let (own, time) = (self.replica().id(), clock::since_1970().as_secs_f64());
        let peer = |id: NodeId| {
            let (version, trouble) = self.network.state_of(id);
            object([
                ("id", id.0.to_string()),
                ("connected", self.network.connected().contains(&id).to_string()),
                ("silent_for", age(seen.heard.get(&id).copied().unwrap_or(seen.started)).to_string()),
                ("format", optional(version.map(|(version, _)| version))),
                ("format_for", optional(version.map(|(_, since)| age(since)))),
                ("trouble", optional(trouble.map(quoted))),
            ])
        };
        let records = self.network.log.since(first).into_iter().map(|record| {
            // Records have the time of the monotonic clock. Their time of day follows from their age.
            let (time, level) = (time - age(record.time), format!("{:?}", record.level).to_lowercase());
            list([record.number.to_string(), time.to_string(), quoted(level), quoted(record.text)])
        });
        let administers = self.may_administer(caller);
        let (bytes, quota, semantics, watches) = self.with_machine(|machine| {
            let store = machine.state();
            (store.bytes(), store.limits().quota, store.semantics(), store.watches())
        });
        let (files, files_max) = open_files();
        object([
            ("id", own.0.to_string()),
            ("name", quoted(&config.name)),
            ("start", self.identity.life.to_string()),
            ("process", std::process::id().to_string()),
            ("time", time.to_string()),
            ("format", config.format_version.to_string()),
            ("semantics", semantics.to_string()),
            ("folder", quoted(self.directory.path().as_os_str().as_bytes())),
            ("disk_free", optional(free_bytes(self.directory.path()))),
            // The next file of the write-ahead log, and the next snapshot.
            ("disk_needed", (config.segment_bytes + bytes).to_string()),
            ("sync_seconds", optional(seen.sync_time(now).map(|took| took.as_secs_f64()))),
            ("syncing_for", optional(seen.syncing.map(age))),
            ("files", optional(files)),
            ("files_max", optional(files_max)),
            ("resident_bytes", optional(resident_bytes())),
            ("connections", self.network.clients().len().to_string()),
            ("watches", watches.to_string()),
            ("latency", seen.latency()),
            ("quota", quota.to_string()),
            ("quota_setting", optional(config.quota)),
            ("read_lease", optional(config.read_lease.map(|lease| lease.as_secs_f64()))),
            ("election_timeout", config.election_timeout.as_secs_f64().to_string()),
            ("certificate_trouble", optional(self.network.certificate_trouble().map(quoted))),
            ("secret_trouble", optional(self.network.secret_trouble().map(quoted))),
            ("peers", list(self.work.membership.each().filter(|id| *id != own).map(peer))),
            ("caller", quoted(&caller.name)),
            ("caller_is_trusted", caller.is_trusted.to_string()),
            ("records", optional(administers.then(|| list(records)))),
        ])
    }
}

fn object<const N: usize>(fields: [(&str, String); N]) -> String {
    format!("{{{}}}", fields.map(|(name, value)| format!("\"{name}\":{value}")).join(","))
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", items.into_iter().collect::<Vec<_>>().join(","))
}

fn optional(value: Option<impl Display>) -> String {
    value.map_or_else(|| "null".to_owned(), |value| value.to_string())
}

/// Returns the space that this user may still fill on the disk of a directory.
fn free_bytes(directory: &Path) -> Option<u128> {
    let (path, mut disk) = (CString::new(directory.as_os_str().as_bytes()).ok()?, MaybeUninit::uninit());
    // SAFETY: the path ends with a zero, and the call fills the structure if it succeeds.
    let disk = unsafe { (libc::statvfs(path.as_ptr(), disk.as_mut_ptr()) == 0).then(|| disk.assume_init()) }?;
    Some(u128::from(disk.f_bavail) * u128::from(disk.f_frsize))
}

/// Returns the resident memory of the process; `None` on systems other than Linux.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

/// Returns how many descriptors the process has open, and how many it may have.
fn open_files() -> (Option<libc::rlim_t>, Option<libc::rlim_t>) {
    let limit = soft_limit();
    match std::fs::read_dir("/dev/fd") {
        Ok(open) => (Some(open.count() as libc::rlim_t), limit),
        // Counting them takes one more.
        Err(error) => (limit.filter(|_| error.raw_os_error() == Some(libc::EMFILE)), limit),
    }
}
