//! Sorts failed attempts to connect by their cause, for tools that suggest a remedy.

use rustls::{AlertDescription, CertificateError};

use super::tls::tls_error;
use super::{HandshakeError, HandshakeRefusal};

/// Why an attempt to connect has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialFailure {
    /// The kind of cause.
    pub cause: DialCause,
    /// The message for the user.
    pub why: String,
}

/// The kinds of [`DialFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialCause {
    /// The two ends name different clusters.
    WrongCluster,
    /// The other end requires TLS, and this end has neither a secret nor a certificate.
    NoCredentials,
    /// The secrets of the two ends differ.
    WrongSecret,
    /// The two ends have no protocol version in common.
    WrongVersion,
    /// The certificate of this end has expired.
    OwnCertificateExpired,
    /// The certificate of the other end has expired.
    PeerCertificateExpired,
    /// A certificate is missing, or is refused for another reason.
    WrongCertificate,
    /// The other end has not answered in time.
    Timeout,
    /// Any other cause.
    Other,
}

impl From<&HandshakeError> for DialFailure {
    fn from(error: &HandshakeError) -> Self {
        Self { cause: cause_of(error), why: error.to_string() }
    }
}

fn cause_of(error: &HandshakeError) -> DialCause {
    match error {
        HandshakeError::Here(refusal) | HandshakeError::ByPeer(refusal) => match refusal {
            HandshakeRefusal::OtherCluster => DialCause::WrongCluster,
            HandshakeRefusal::Secret => DialCause::WrongSecret,
            HandshakeRefusal::Version { .. } => DialCause::WrongVersion,
            HandshakeRefusal::NoMember => DialCause::WrongCertificate,
            HandshakeRefusal::NameTaken { .. } | HandshakeRefusal::Full | HandshakeRefusal::Stopping => {
                DialCause::Other
            }
        },
        HandshakeError::Network(failure) if error.is_permanent() => match tls_error(failure) {
            Some(rustls::Error::AlertReceived(AlertDescription::CertificateExpired)) => {
                DialCause::OwnCertificateExpired
            }
            Some(rustls::Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => DialCause::PeerCertificateExpired,
            _ => DialCause::WrongCertificate,
        },
        HandshakeError::Encrypted => DialCause::NoCredentials,
        HandshakeError::NoCertificate => DialCause::WrongCertificate,
        HandshakeError::TooSlow => DialCause::Timeout,
        HandshakeError::Network(_) | HandshakeError::Garbage(_) | HandshakeError::OtherIdentity => {
            DialCause::Other
        }
    }
}
