//! Authenticated connections that carry the frames of [`coterie_core::base::wire`] over TCP. Timeouts and
//! bounds keep either end from blocking the other forever.
//!
//! ```text
//!   dials ── Hello ──►  accepts      identity, protocol versions, cluster name, a random challenge
//!         ◄── Hello ──
//!         ── Proof ──►               proof of the cluster's secret, over both hellos
//!         ◄─ Verdict ─               the accepting end's proof, or the reason for a refusal
//!         ══ frames ══►              of the agreed version
//! ```
//!
//! Peers and clients use the same handshake and differ only in their hello. Two members have two connections
//! between them: each member sends on the one that it dialled, and receives on the other. So one direction
//! can fail without the other, as in real networks. When either connection ends, the member learns something
//! about the state of the peer's process.
//!
//! **Unknown connections.** A connection must prove that it belongs to the cluster, within a time limit and a size
//! limit. Otherwise it is refused and counted ([`Counters`]), and uses no further resources. With TLS ([`Tls`]), both
//! ends authenticate with certificates, and also with the secret if there is one. TLS also works with a secret alone
//! ([`SecretTls`]).

mod authority;
mod counters;
mod dial_failure;
mod handshake;
mod local_host;
mod names;
mod outgoing;
mod own_certificate;
mod protection;
mod secret;
mod secret_tls;
mod stream;
mod tls;

use std::time::Duration;

pub use authority::{Authority, IssuedCertificate};
use coterie_core::base::wire::{Encode, frame};
pub use counters::{Counters, Statistics};
pub use dial_failure::{DialCause, DialFailure};
pub use handshake::{
    Agreement, ConnectionParty, HandshakeError, HandshakeRefusal, Hello, KnownMember, dial_in,
};
pub(crate) use handshake::{accept, backup_of, in_time};
pub(crate) use local_host::{DirectoryListener, connect_across_containers, describe_silent_host};
pub use names::{CertificateOwner, PresentedCertificate};
pub use outgoing::{OutgoingBytes, Priority};
pub(crate) use own_certificate::{CertificateDefect, OwnCertificate};
pub use own_certificate::{CertificateSummary, path_of};
pub use protection::Protection;
pub(crate) use secret::hexadecimal;
pub use secret::{Secret, random_bytes};
pub use secret_tls::SecretTls;
pub(crate) use stream::UntilEnd;
pub use stream::{FrameReader, NetworkStream, Receiving, Sending, StreamEnd, prepare};
pub use tls::{Pem, Tls};

pub use crate::descriptors::{MarkedDescriptor, OwnedSocket, forks};

/// Why a secret, a certificate or a key cannot be read, created or used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct CredentialError {
    why: String,
    /// Whether the error concerns the authority's certificates or revocation lists.
    pub is_of_authority: bool,
}

impl CredentialError {
    const fn new(why: String) -> Self {
        Self { why, is_of_authority: false }
    }
}

/// The maximum payload size of a frame from a peer, in bytes. A payload may hold a batch of log entries, or a
/// batch of messages about commands that one member forwards to another.
pub const PEER_PAYLOAD_MAX: usize = 64 << 20;
/// The maximum payload size of a frame from a client, in bytes.
pub const CLIENT_PAYLOAD_MAX: usize = 8 << 20;
/// The maximum payload size of a frame sent to a client, in bytes.
pub const REPLY_PAYLOAD_MAX: usize = 2 << 30;
/// The time limit for completing a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent handshakes.
pub const HANDSHAKES_MAX: usize = 256;

/// A frame that carries a replica's message from one peer to another.
pub const MESSAGE: u8 = 1;
/// A keep-alive frame, which may carry a grace period (see [`ping`]). An end also sends pings while it is
/// receiving a large frame, because the sender might otherwise hear nothing until the whole frame has arrived.
pub const PING: u8 = 2;
/// A frame with the members that a peer knows ([`KnownMember`]).
pub const ADDRESS_BOOK: u8 = 3;
/// A frame that carries one part of a large frame. The receiver concatenates the payloads of the parts to
/// rebuild the large frame. Other frames may arrive between the parts.
const PART: u8 = 4;
/// A frame that tells a peer which store quota applied at the start of the sender's log.
pub const INITIAL_QUOTA: u8 = 5;

/// How often the dialling end sends a ping.
pub const PING_EVERY: Duration = Duration::from_secs(5);
/// The interval at which the receiver of a large frame sends a ping.
pub const PROGRESS_EVERY: Duration = Duration::from_millis(50);
/// A connection counts as lost if it receives no bytes for this long.
pub const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Writes a ping. `grace` is how long the leases in the sender's process are to outlive it. A member echoes the value of
/// a client to grant it.
pub fn ping(version: u16, grace: Option<Duration>, out: &mut Vec<u8>) {
    frame::write_in(version, PING, 0, out, |payload| grace.iter().for_each(|grace| grace.encode(payload)));
}
