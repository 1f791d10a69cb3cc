//! Histograms of the time that a member takes to answer requests.

use std::time::Duration;

/// The upper bounds of the buckets, in microseconds.
pub(super) const BUCKET_BOUNDS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// The number of requests by the time that they took.
#[derive(Default)]
pub(super) struct LatencyHistogram {
    /// One count for each of [`BUCKET_BOUNDS`], and one for all slower requests. They are not cumulative.
    pub(super) counts: [u64; BUCKET_BOUNDS.len() + 1],
    pub(super) sum: Duration,
}

impl LatencyHistogram {
    pub(super) fn record(&mut self, latency: Duration) {
        self.counts[BUCKET_BOUNDS.partition_point(|bound| Duration::from_micros(*bound) < latency)] += 1;
        self.sum += latency;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let mut histogram = LatencyHistogram::default();
        for micros in [0, 100, 101, 10_000_001] {
            histogram.record(Duration::from_micros(micros));
        }
        assert_eq!((histogram.counts[0], histogram.counts[1], histogram.counts[16]), (2, 1, 1));
        assert_eq!(histogram.sum, Duration::from_micros(10_000_202));
    }
}
