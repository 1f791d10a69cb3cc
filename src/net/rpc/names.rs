//! Reads the owner and other fields of X.509 certificates.
//!
//! Subject alternative names distinguish members from clients, but they are never used as a user name. If a
//! client's certificate has no common name, the client's permissions and leases are stored under an empty user
//! name. If we began to derive a user name from the alternative names, the client would lose access to them.

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate, X509Name, X509Version};

/// The organization field of the certificates that [`Authority`](super::Authority) issues.
pub(super) const ORGANIZATION: &str = "Coterie";
/// The common name in the root certificate of an [`Authority`](super::Authority).
pub(super) const AUTHORITY: &str = "Coterie authority";

/// The expiry of the certificates that this package issues, in seconds since 1970: the year 4096.
const FAR_FUTURE: i64 = 67_090_118_400;

/// The identity that a certificate was issued to. It stays the same when the certificate is renewed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateOwner {
    /// The common name. The string is empty if an earlier release issued the certificate.
    Named(String),
    /// For a certificate that has no common name, this holds its encoded subject and its alternative names.
    /// If the certificate cannot be parsed, this holds the whole certificate.
    Unnamed(Vec<u8>),
}

/// The certificate that the other end of a connection has presented.
#[derive(Clone, Debug)]
pub struct PresentedCertificate {
    /// The identity that the certificate was issued to.
    pub owner: CertificateOwner,
    pub(super) leaf: CertificateDer<'static>,
    pub(super) intermediates: Vec<CertificateDer<'static>>,
    pub(super) verified_at: UnixTime,
}

impl PresentedCertificate {
    pub(super) fn new(chain: &[CertificateDer<'static>]) -> Self {
        let mut chain = chain.iter().cloned();
        let leaf = chain.next().unwrap_or_else(|| Vec::new().into());
        Self { owner: owner_of(&leaf), leaf, intermediates: chain.collect(), verified_at: UnixTime::now() }
    }

    /// Returns the common name, or an empty string if there is none. Access control uses it as the client's user name.
    pub fn name(&self) -> &str {
        match &self.owner {
            CertificateOwner::Named(name) => name,
            CertificateOwner::Unnamed(_) => "",
        }
    }

    /// Returns whether a server at `host:port` may use this certificate.
    pub fn is_valid_at(&self, address: &str) -> bool {
        has_host_of(&self.leaf, address)
    }
}

/// Returns whether a server at `host:port` may use a certificate.
pub(super) fn has_host_of(certificate: &CertificateDer<'_>, address: &str) -> bool {
    let Ok(host) = ServerName::try_from(host_of(address)) else { return false };
    ParsedCertificate::try_from(certificate).and_then(|leaf| verify_server_name(&leaf, &host)).is_ok()
}

/// Returns the host part of `host:port`. Strips the brackets from an IPv6 address, as certificates have none.
pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_start_matches('[').trim_end_matches(']')
}

/// Returns the identity that a certificate was issued to (RFC 5280, section 4.1).
pub(super) fn owner_of(der: &[u8]) -> CertificateOwner {
    // The verifier may accept certificates that this parser rejects. Use the whole certificate as the owner, so that
    // two such certificates never share an owner.
    let Some(certificate) = parse(der) else { return CertificateOwner::Unnamed(der.to_vec()) };
    let subject = certificate.subject();
    // Earlier releases set a certificate's common name to its first host name, so it does not identify a user.
    let is_of_earlier_release = common_name(certificate.issuer()).is_some_and(|name| name == AUTHORITY)
        && certificate.validity().not_after.timestamp() == FAR_FUTURE
        && subject.iter_organization().next().is_none();
    match common_name(subject) {
        _ if is_of_earlier_release => CertificateOwner::Named(String::new()),
        Some(name) if !name.is_empty() => CertificateOwner::Named(name),
        _ => {
            let hosts = certificate.iter_extensions().find(|it| it.oid == OID_X509_EXT_SUBJECT_ALT_NAME);
            CertificateOwner::Unnamed([subject.as_raw(), hosts.map_or(&[], |it| it.value)].concat())
        }
    }
}

/// Returns whether this is an X.509 version 1 certificate.
pub(super) fn is_version_1(der: &[u8]) -> bool {
    parse(der).is_some_and(|certificate| certificate.version() == X509Version::V1)
}

/// Returns whether a certificate allows client authentication. A certificate without extended key usages allows it.
pub(super) fn allows_clients(der: &[u8]) -> bool {
    parse(der)
        .is_none_or(|it| !matches!(it.extended_key_usage(), Ok(Some(usages)) if !usages.value.client_auth))
}

/// Returns whether a revocation list names a certificate. The list's signature is not checked.
pub(super) fn revokes(list: &CertificateRevocationList<'_>, certificate: &X509Certificate<'_>) -> bool {
    list.issuer().as_raw() == certificate.issuer().as_raw()
        && list.iter_revoked_certificates().any(|entry| entry.raw_serial() == certificate.raw_serial())
}

/// Parses a certificate. Returns `None` if it is malformed.
pub(super) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    (encoded(certificate.subject()).is_some() && encoded(certificate.issuer()).is_some())
        .then_some(certificate)
}

/// Parses a revocation list. Returns `None` if it is malformed.
pub(super) fn parse_list(der: &[u8]) -> Option<CertificateRevocationList<'_>> {
    let (_, list) = CertificateRevocationList::from_der(der).ok()?;
    encoded(list.issuer()).is_some().then_some(list)
}

/// Returns a distinguished name without its DER tag and length, the form in which rustls stores CA names.
/// Returns `None` if a component of the name is malformed. The parser silently drops such a component and all
/// later ones, and the truncated name could match someone else's.
pub(super) fn encoded<'a>(name: &X509Name<'a>) -> Option<&'a [u8]> {
    Any::from_der(name.as_raw()).ok().map(|(_, sequence)| sequence.data)
}

/// Returns the last common name in a distinguished name.
fn common_name(name: &X509Name<'_>) -> Option<String> {
    let value = name.iter_common_name().last()?.attr_value();
    Some(if value.tag() == Tag::BmpString {
        let units: Vec<u16> = value.data.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect();
        String::from_utf16_lossy(&units)
    } else {
        String::from_utf8_lossy(value.data).into_owned()
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair};
    use rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::rpc::{Authority, path_of};

    fn name_in(certificate: &[u8]) -> String {
        PresentedCertificate::new(&[certificate.to_vec().into()]).name().to_owned()
    }

    fn self_signed(name: impl Into<DnValue>, organization: Option<&str>) -> Vec<u8> {
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.distinguished_name.push(DnType::CommonName, name);
        if let Some(organization) = organization {
            params.distinguished_name.push(DnType::OrganizationName, organization);
        }
        params.self_signed(&KeyPair::generate().expect("a key")).expect("signed").der().to_vec()
    }

    #[test]
    fn an_issued_certificate_has_its_name_and_no_part_of_it_has_another() {
        let issued = Authority::new().and_then(|ours| ours.issue("ann", &["localhost".to_owned()]));
        let der =
            CertificateDer::from_pem_slice(issued.expect("issued").certificate.as_bytes()).expect("PEM");
        assert_eq!(name_in(&der), "ann");
        (0..der.len()).for_each(|cut| assert_eq!(name_in(&der[..cut]), ""));
    }

    #[test]
    fn a_certificate_with_a_malformed_name_is_nobody_else() {
        let mut der = self_signed("ann", Some("last"));
        // Find the tag of the ASN.1 set that encloses the subject's last attribute.
        let set = der.windows(4).rposition(|text| text == b"last").expect("the subject") - 11;
        assert_eq!((name_in(&der).as_str(), der[set]), ("ann", 0x31));
        der[set] = 0x04;
        assert_eq!(owner_of(&der), CertificateOwner::Unnamed(der));
    }

    #[test]
    fn a_chain_is_read_from_between_keys_and_damaged_certificates() {
        let ours = Authority::new().expect("an authority");
        let issued = ours.issue("ann", &[]).expect("issued");
        let damaged =
            ["!", "AAAA"].map(|it| format!("-----BEGIN CERTIFICATE-----\n{it}\n-----END CERTIFICATE-----\n"));
        let pem = [&issued.certificate, &issued.key, &damaged.concat(), ours.certificate()].concat();
        let [leaf, root] = &path_of(pem.as_bytes(), b"")[..] else { panic!("not two") };
        assert_eq!((leaf.expires, root.is_authority), (FAR_FUTURE, false));
    }

    #[test]
    fn only_certificates_of_earlier_releases_count_as_unnamed() {
        assert_eq!(name_in(&self_signed("app.example.org", None)), "app.example.org");
        assert_eq!(name_in(&self_signed(AUTHORITY, None)), "");
    }

    #[test]
    fn a_name_in_utf_16_is_decoded() {
        let name = DnValue::BmpString("änn".try_into().expect("a name"));
        assert_eq!(name_in(&self_signed(name, None)), "änn");
    }
}
