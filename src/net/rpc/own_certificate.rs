//! Checks this end's certificate as the other end of a connection would.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};
use x509_parser::prelude::X509Certificate;

use super::names::{has_host_of, host_of, parse};
use super::tls::defect;

/// The certificate that this end presents.
pub(crate) struct OwnCertificate {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) verifier: Arc<WebPkiServerVerifier>,
    /// The certificate, followed by its issuers.
    pub(super) path: Vec<CertificateSummary>,
}

/// A certificate on the path from its owner to an authority.
#[derive(Clone, Copy, Debug)]
pub struct CertificateSummary {
    /// Its expiry, in seconds since 1970.
    pub expires: i64,
    /// Whether it is an issuer from the authority's file.
    pub is_authority: bool,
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

    /// Returns whether the certificate names the host of `address`.
    pub(crate) fn has_host_of(&self, address: &str) -> bool {
        self.chain.first().is_some_and(|leaf| has_host_of(leaf, address))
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

/// Returns the first certificate of `chain`, and its signers up to one of `authorities`. Both are PEM texts, in which
/// anything but intact certificates is skipped. Unlike the verifier, this also follows expired certificates.
pub fn path_of(chain: &[u8], authorities: &[u8]) -> Vec<CertificateSummary> {
    let encoded: [Vec<_>; 2] = [chain, authorities]
        .map(|pem| CertificateDer::pem_slice_iter(&crate::pem::normalize(pem)).flatten().collect());
    let [chain, authorities]: [Vec<_>; 2] =
        encoded.each_ref().map(|all| all.iter().filter_map(|it| parse(it)).collect());
    let Some((leaf, intermediates)) = chain.split_first() else { return Vec::new() };
    let mut path = vec![summary(leaf, false)];
    path.extend(issuers_of(leaf, &Vec::from_iter(intermediates), &authorities));
    path
}

/// Returns the issuers of a certificate, nearest first.
fn issuers_of(
    certificate: &X509Certificate<'_>,
    intermediates: &[&X509Certificate<'_>],
    authorities: &[X509Certificate<'_>],
) -> Vec<CertificateSummary> {
    // A renewed issuer may have the old name and a new key.
    let has_signed = |issuer: &&X509Certificate<'_>| {
        issuer.subject().as_raw() == certificate.issuer().as_raw()
            && certificate.verify_signature(Some(issuer.public_key())).is_ok()
    };
    let direct = authorities.iter().filter(has_signed).map(|authority| vec![summary(authority, true)]);
    let indirect = intermediates.iter().copied().filter(has_signed).map(|issuer| {
        // No key occurs twice in a path (RFC 4158, section 5.2).
        let mut others = intermediates.to_vec();
        others.retain(|other| other.public_key() != issuer.public_key());
        [vec![summary(issuer, false)], issuers_of(issuer, &others, authorities)].concat()
    });
    // The verifier tries all paths, so the one that reaches an authority and lasts longest counts.
    let best = indirect.chain(direct).max_by_key(|path| {
        (path.last().is_some_and(|it| it.is_authority), path.iter().map(|it| it.expires).min())
    });
    best.unwrap_or_default()
}

fn summary(certificate: &X509Certificate<'_>, is_authority: bool) -> CertificateSummary {
    CertificateSummary { expires: certificate.validity().not_after.timestamp(), is_authority }
}
