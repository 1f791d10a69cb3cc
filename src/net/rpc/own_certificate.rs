//! Checks this end's certificate as the other end of a connection would.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};

use super::names::{CertificateSummary, host_of};
use super::tls::defect;

/// The certificate that this end presents.
pub(crate) struct OwnCertificate {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) verifier: Arc<WebPkiServerVerifier>,
    /// The certificate, followed by its issuers.
    pub(super) path: Vec<CertificateSummary>,
}

/// What is wrong with this end's certificate.
pub(crate) struct CertificateDefect {
    pub(crate) why: String,
    /// False if the other end may accept the certificate, because it may trust other authorities than this end.
    pub(crate) is_certain: bool,
}

impl OwnCertificate {
    /// Returns why an end that dials `address` would refuse the certificate now.
    pub(crate) fn defect_at(&self, address: &str) -> Option<CertificateDefect> {
        use CertificateError::{BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer};
        let host = host_of(address);
        let name = ServerName::try_from(host).ok()?;
        let (leaf, intermediates) = self.chain.split_first()?;
        // The verifier checks the name last, so an unknown issuer would hide a wrong name.
        let of_name = ParsedCertificate::try_from(leaf).and_then(|leaf| verify_server_name(&leaf, &name));
        let of_chain = self.verifier.verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now());
        // An address such as 0.0.0.0 does not say which host the other end dials.
        let is_wildcard = host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        [of_name.err(), of_chain.err()].into_iter().find_map(|error| match error? {
            Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }) if is_wildcard => None,
            Error::InvalidCertificate(error) => Some(CertificateDefect {
                why: format!("its certificate {}", defect(&error)),
                is_certain: !matches!(error, UnknownIssuer | BadSignature),
            }),
            _ => None,
        })
    }

    /// Returns when the certificate expires, in seconds since 1970.
    pub(crate) fn expiry(&self) -> Option<i64> {
        self.path.first().map(|certificate| certificate.expires)
    }

    /// Returns the earliest expiry among the certificate's issuers, in seconds since 1970.
    pub(crate) fn authority_expiry(&self) -> Option<i64> {
        self.path.iter().skip(1).map(|issuer| issuer.expires).min()
    }
}

/// Returns the first certificate of `chain`, and its issuers up to one of `authorities`. Both are PEM texts.
pub(super) fn path_of(chain: &[u8], authorities: &[u8]) -> Vec<CertificateSummary> {
    let chain = CertificateSummary::all_in(chain);
    let authorities = CertificateSummary::all_in(authorities);
    let mut path: Vec<_> = chain.first().cloned().into_iter().collect();
    while let Some(last) = path.last().filter(|last| !authorities.contains(last)) {
        let unused = authorities.iter().chain(&chain).filter(|it| !path.contains(it));
        let issuers = unused.filter(|it| it.subject == last.issuer);
        // A renewed certificate may be listed together with the old one.
        let Some(issuer) = issuers.max_by_key(|it| it.expires) else { break };
        path.push(issuer.clone());
    }
    path
}
