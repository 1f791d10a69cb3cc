//! A member's report on itself, for `coterie doctor`, `coterie logs` and the metrics.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::store::{Caller, write_json_text};
use serde_json::{Value, json};

use super::Driver;
use crate::node::clock;
use crate::node::requests::RequestKind;
use crate::system::files::free_bytes;
use crate::system::{descriptor_limit, open_descriptors, resident_bytes};

/// A member's measurements of its disk, its peers and its requests.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) started: Instant,
    /// The start time of the write-ahead log sync that is in progress, if any.
    pub(super) syncing: Option<Instant>,
    /// When the last syncs ended, and how long they took.
    syncs: VecDeque<(Instant, Duration)>,
    /// When this member last heard from each peer.
    pub(super) heard: BTreeMap<NodeId, Instant>,
    reads: LatencyHistogram,
    writes: LatencyHistogram,
}

/// The disk counts as slow only after this many slow syncs in a row, because any disk is slow once in a while.
const SYNCS_KEPT: usize = 3;
/// The age after which a sync's duration is ignored.
const SYNCS_COUNT_FOR: Duration = Duration::from_secs(600);

/// The upper bounds of the latency buckets, in microseconds.
const BUCKET_BOUNDS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// Request counts, grouped by latency.
#[derive(Default)]
struct LatencyHistogram {
    /// One count for each of [`BUCKET_BOUNDS`], and one for all slower requests. They are not cumulative.
    counts: [u64; BUCKET_BOUNDS.len() + 1],
    sum: Duration,
}

impl LatencyHistogram {
    fn record(&mut self, latency: Duration) {
        self.counts[BUCKET_BOUNDS.partition_point(|bound| Duration::from_micros(*bound) < latency)] += 1;
        self.sum += latency;
    }
}

impl Observations {
    pub(super) fn note_sync(&mut self, now: Instant) {
        let Some(began) = self.syncing.take() else { return };
        if self.syncs.len() == SYNCS_KEPT {
            self.syncs.pop_front();
        }
        self.syncs.push_back((now, now.since(began)));
    }

    /// Records the latency of a read or a write. Watches and lock requests are left out: they wait for other clients.
    pub(super) fn note_answer(&mut self, kind: RequestKind, latency: Duration) {
        let histogram = match kind {
            RequestKind::Read => &mut self.reads,
            RequestKind::Write | RequestKind::Grant => &mut self.writes,
            RequestKind::Watch | RequestKind::Other => return,
        };
        histogram.record(latency);
    }

    fn latency(&self) -> Value {
        let shown = |it: &LatencyHistogram| json!({"counts": it.counts, "sum": it.sum.as_secs_f64()});
        let bounds = BUCKET_BOUNDS.map(|micros| micros as f64 / 1e6);
        json!({"bounds": bounds, "read": shown(&self.reads), "write": shown(&self.writes)})
    }

    /// Returns the shortest duration among the recent syncs.
    fn sync_time(&self, now: Instant) -> Option<Duration> {
        let is_known = self.syncs.len() == SYNCS_KEPT && now < self.syncs[0].0 + SYNCS_COUNT_FOR;
        self.syncs.iter().map(|(_, took)| *took).min().filter(|_| is_known)
    }
}

impl Driver {
    /// Returns the report as a JSON object. It includes the log records numbered `first` or higher. Log
    /// records mention keys and users, so they are omitted unless the caller may read them.
    pub(super) fn report(&self, caller: &Caller, first: u64) -> String {
        let now = clock::now();
        let seen = &self.work.observations;
        let config = &self.config;
        let age = |then: Instant| now.since(then).as_secs_f64();
        let own = self.replica().id();
        let time = clock::unix_time().as_secs_f64();
        let peer = |id: NodeId| {
            let (version, trouble) = self.network.state_of(id);
            json!({
                "id": id.0,
                "connected": self.network.connected().contains(&id),
                "silent_for": age(seen.heard.get(&id).copied().unwrap_or(seen.started)),
                "format": version.map(|(version, _)| version),
                "format_for": version.map(|(_, since)| age(since)),
                "is_refused": trouble.as_ref().is_some_and(|it| it.is_refusal),
                "trouble": trouble.map(|it| it.why),
            })
        };
        // Records carry monotonic timestamps, so their wall-clock times are computed from their ages.
        let records = self.network.log.since(first).into_iter();
        let records = records.map(|it| (it.number, time - age(it.time), it.level, it.text));
        let administers = self.may_administer(caller);
        let (bytes, quota, semantics, watches) = self.with_machine(|machine| {
            let store = machine.state();
            (store.bytes(), store.limits().quota, store.semantics(), store.watches())
        });
        let certificate_trouble = self.network.certificate_trouble();
        let expiries = self
            .network
            .own_certificate()
            .map(|it| json!({"member": it.expiry(), "authority": it.authority_expiry()}));
        let fields = json!({
            "id": own.0,
            "name": config.name,
            "start": self.identity.life,
            "origin": self.directory.read_origin(),
            "process": std::process::id(),
            "time": time,
            "clock_skew": self.clock_skew(),
            "format": config.format_version,
            "semantics": semantics,
            "disk_free": free_bytes(&self.directory.path),
            // Space for the next file of the write-ahead log and for the next snapshot.
            "disk_needed": config.segment_bytes + bytes,
            "sync_seconds": seen.sync_time(now).map(|took| took.as_secs_f64()),
            "syncing_for": seen.syncing.map(age),
            "files": open_descriptors(),
            "files_max": descriptor_limit(),
            "resident_bytes": resident_bytes(),
            "connections": self.network.client_count(),
            "clients_max": config.clients_max,
            "watches": watches,
            "latency": seen.latency(),
            "quota": quota,
            "quota_setting": config.quota,
            "read_lease": config.read_lease.map(|lease| lease.as_secs_f64()),
            "election_timeout": config.election_timeout.as_secs_f64(),
            "is_authority_unusable": certificate_trouble.as_ref().is_some_and(|it| it.is_of_authority),
            "certificate_trouble": certificate_trouble.map(|it| it.to_string()),
            "certificate_refusal": self.network.certificate_refusal(),
            "certificate_expiries": expiries,
            "secret_trouble": self.network.secret_trouble(),
            "peers": self.work.membership.each().filter(|id| *id != own).map(peer).collect::<Vec<_>>(),
            "refusal": self.network.refusal(),
            "awaited": self.shared.status().awaited,
            "caller": caller.name,
            "caller_is_trusted": caller.is_trusted,
            "records": administers.then(|| records.collect::<Vec<_>>()),
        });
        with_directory(&fields, self.directory.path.as_os_str().as_encoded_bytes())
    }
}

/// Returns the report as JSON text, with the directory's path added. Bytes that are not valid UTF-8 are encoded as
/// lone surrogates, which Python can decode. A `Value` cannot hold lone surrogates, so the path is added as text.
fn with_directory(fields: &Value, directory: &[u8]) -> String {
    let mut path = Vec::new();
    write_json_text(directory, &mut path);
    fields.to_string().replacen('{', &format!(r#"{{"folder":{},"#, String::from_utf8_lossy(&path)), 1)
}

#[test]
fn a_bucket_includes_its_upper_bound() {
    let mut histogram = LatencyHistogram::default();
    for micros in [0, 100, 101, 10_000_001] {
        histogram.record(Duration::from_micros(micros));
    }
    assert_eq!((histogram.counts[0], histogram.counts[1], histogram.counts[16]), (2, 1, 1));
    assert_eq!(histogram.sum, Duration::from_micros(10_000_202));
}

#[test]
fn a_report_names_a_directory_that_is_no_utf_8() {
    let directory = b"/a\xff\"";
    assert_eq!(with_directory(&json!({"id": 7}), directory), r#"{"folder":"/a\udcff\"","id":7}"#);
}
