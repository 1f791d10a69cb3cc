//! The dialling end's choice between plain text, TLS with certificates, and TLS with a shared secret.
//!
//! A client may try TLS and then fall back to plain text, so that the same `connect` call still reaches
//! members of earlier releases that run with `insecure=True`. The handshake proofs do not cover the dialled
//! address. So on a plain connection, an attacker can pose as a member by relaying another member's proof.
//! That other member only needs to accept plain text, and to have the same secret and cluster name.

use std::io::ErrorKind;
use std::net::IpAddr;

use super::names::host_of;
use super::{HandshakeError, HandshakeRefusal, NetworkStream, Secret, Tls, prepare, secret_tls};
use crate::system::sockets;

/// How a connection is protected.
#[derive(Clone, Copy, Debug)]
pub enum Protection<'a> {
    /// Plain text, optionally authenticated by a secret.
    Plain(Option<&'a Secret>),
    /// TLS with certificates at both ends. Optionally, both ends also prove that they know a secret.
    Certificates(&'a Tls, Option<&'a Secret>),
    /// TLS authenticated by a secret. The proof of the secret is bound to the TLS session.
    Secret(&'a Secret),
}

impl<'a> Protection<'a> {
    /// Returns the protection that a client tries first, and the fallback if the member does not offer it.
    ///
    /// The members decide whether plain text is allowed. An attacker who disrupts TLS gains nothing from the
    /// fallback. The client accepts a plain connection only if the member proves that it knows the secret,
    /// and a member that requires TLS never sends that proof in plain text.
    pub fn of_client(
        address: &str,
        tls: Option<&'a Tls>,
        secret: Option<&'a Secret>,
    ) -> (Self, Option<Self>) {
        let host = host_of(address);
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        match (tls, secret) {
            (Some(tls), _) => (Self::Certificates(tls, secret), None),
            (None, Some(shared)) if !is_local => (Self::Secret(shared), Some(Self::Plain(secret))),
            (None, _) => (Self::Plain(secret), secret.map(Self::Secret)),
        }
    }

    /// Connects to an address. The caller must then run the handshake with [`dial_in`](super::dial_in).
    pub async fn connect(self, address: &str) -> Result<NetworkStream, HandshakeError> {
        let stream = sockets::connect(address).await?;
        prepare(&stream)?;
        match self {
            Self::Plain(_) => Ok(NetworkStream::Plain(stream)),
            Self::Certificates(tls, _) => Ok(tls.connect(address, stream).await?),
            Self::Secret(_) => secret_tls::connect(stream).await,
        }
    }

    /// Calls `dial` with this protection. If the other end does not support it, retries with `fallback`.
    pub async fn dial_or<T, F: Future<Output = Result<T, HandshakeError>>>(
        self,
        fallback: Option<Self>,
        dial: impl Fn(Self, Option<Secret>) -> F,
    ) -> Result<T, HandshakeError> {
        let (first, fallback) = match (self.with_each_secret(&dial).await, fallback) {
            (Err(first), Some(fallback)) if self.may_be_unsupported(&first) => (first, fallback),
            (outcome, _) => return outcome,
        };
        match fallback.with_each_secret(&dial).await {
            // Either the member does not support the fallback, or it asks for a certificate after refusing
            // ours in the first attempt. Return the first attempt's error, which is more informative.
            Err(HandshakeError::Encrypted) => Err(first),
            Err(HandshakeError::NoCertificate) if matches!(self, Self::Certificates(..)) => Err(first),
            outcome => outcome,
        }
    }

    /// Calls `dial` with the current secret. If that is refused, tries each `also-accept` secret from the secret file.
    async fn with_each_secret<T, F: Future<Output = Result<T, HandshakeError>>>(
        self,
        dial: &impl Fn(Self, Option<Secret>) -> F,
    ) -> Result<T, HandshakeError> {
        let secret = match self {
            Self::Plain(secret) | Self::Certificates(_, secret) => secret,
            Self::Secret(secret) => Some(secret),
        };
        let mut secrets = secret.map_or_default(Secret::accepted).into_iter();
        loop {
            match dial(self, secrets.next()).await {
                Err(HandshakeError::ByPeer(HandshakeRefusal::Secret)) if secrets.len() > 0 => {}
                outcome => return outcome,
            }
        }
    }

    /// Returns whether this error can mean that the other end does not offer this protection.
    fn may_be_unsupported(self, error: &HandshakeError) -> bool {
        use ErrorKind::{ConnectionAborted, ConnectionReset, InvalidData, PermissionDenied, UnexpectedEof};
        match (self, error) {
            (Self::Plain(_), HandshakeError::Encrypted) => true,
            (Self::Certificates(..), HandshakeError::Network(error)) => error.kind() == PermissionDenied,
            // A member without TLS closes the connection without a reply.
            (Self::Secret(_), HandshakeError::Network(error)) => {
                matches!(error.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | InvalidData)
            }
            _ => false,
        }
    }
}
