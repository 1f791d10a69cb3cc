//! The statistics of the network: connections, bytes and refusals.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident)*) => {
        /// The counters, which any thread may increase.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[$doc])* pub $name: AtomicU64,)*
        }

        /// The values of the counters at one moment.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Statistics {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counters {
            /// Returns the present value of each counter.
            pub fn read(&self) -> Statistics {
                Statistics { $($name: self.$name.load(Relaxed),)* }
            }
        }

        impl Statistics {
            /// Returns each value with its name.
            pub fn each(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name),)*].into_iter()
            }
        }
    };
}

counters! {
    /// Connections that were accepted.
    accepted
    /// Connections that were made to peers.
    connected
    /// Bytes that were received.
    bytes_received
    /// Bytes that were sent.
    bytes_sent
    /// Connections on which the other end failed to authenticate, or refused this member.
    strangers
    /// Connections that were refused because they were meant for another cluster.
    other_clusters
    /// Connections that were refused because the two ends have no protocol version in common, or because the
    /// peer's release is too old.
    other_versions
    /// Connections that were refused because another member already has the peer's name.
    names_taken
    /// Connections that did not use Coterie's protocol.
    garbage
    /// Frames that were too large, damaged or malformed.
    bad_frames
    /// Connections whose handshake timed out.
    too_slow
    /// Connections that ended or failed during the handshake.
    half_open
    /// Connections that were refused because there were too many handshakes or clients, or because the member
    /// was stopping.
    too_many
    /// Connections that were closed because nothing was received for too long.
    silent
    /// Messages that were dropped because the queue to their peer was full.
    dropped
}

impl Counters {
    /// Adds one to `counter`.
    pub fn count(counter: &AtomicU64) {
        counter.fetch_add(1, Relaxed);
    }

    /// Adds `amount` to `counter`.
    pub fn add(counter: &AtomicU64, amount: usize) {
        counter.fetch_add(amount as u64, Relaxed);
    }
}
