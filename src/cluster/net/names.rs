//! What a certificate says about its owner.

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;

/// The organization in the certificates whose name [`Authority`](super::Authority) has written.
pub(super) const ORGANIZATION: &str = "Coterie";
/// The name of such an authority.
pub(super) const AUTHORITY: &str = "Coterie authority";

const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ORGANIZATION_NAME: &[u8] = &[0x55, 4, 10];
/// The tag of a certificate's version, which may be missing.
const VERSION_TAG: u8 = 0xa0;
/// The end of the certificates that this package issues.
const FAR_FUTURE: &[u8] = b"40960101000000Z";
/// The tag of a certificate's extensions.
const EXTENSIONS_TAG: u8 = 0xa3;
const SEQUENCE_TAG: u8 = 0x30;
/// The tag of text in UTF-16.
const BMP_STRING_TAG: u8 = 0x1e;
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 0x1d, 17];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 37];
const CLIENT_AUTHENTICATION: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];

/// Whom a certificate was issued to. It stays the same when the certificate is renewed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateOwner {
    /// The common name. It is empty for all certificates that earlier releases have issued.
    Named(String),
    /// The encoded subject and alternative names of a certificate without a common name.
    Unnamed(Vec<u8>),
}

/// The certificate that the other end of a connection has presented.
#[derive(Clone, Debug)]
pub struct PresentedCertificate {
    /// Whom it was issued to.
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

    /// Returns the common name, by which roles know a client; empty if there is none.
    pub fn name(&self) -> &str {
        match &self.owner {
            CertificateOwner::Named(name) => name,
            CertificateOwner::Unnamed(_) => "",
        }
    }

    /// Returns whether a server at `host:port` may use this certificate.
    pub fn is_valid_at(&self, address: &str) -> bool {
        let parsed =
            ParsedCertificate::try_from(&self.leaf).ok().zip(ServerName::try_from(host_of(address)).ok());
        parsed.is_some_and(|(certificate, host)| {
            rustls::client::verify_server_name(&certificate, &host).is_ok()
        })
    }
}

/// Returns the host of `host:port`, as a certificate names it: an IPv6 address has no brackets there.
pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_start_matches('[').trim_end_matches(']')
}

/// Returns whom a certificate was issued to (RFC 5280, section 4.1).
pub(super) fn owner_of(certificate: &[u8]) -> CertificateOwner {
    // The serial number and the algorithm come first.
    let mut fields = signed_fields(certificate).filter(|(tag, _)| *tag != VERSION_TAG).skip(2);
    let [issuer, validity, subject] = [(); 3].map(|()| fields.next().unwrap_or_default().1);
    // Earlier releases have written the first host there, which is the same for many certificates.
    let is_of_earlier_release = attribute(issuer, COMMON_NAME).is_some_and(|name| name == AUTHORITY)
        && validity.ends_with(FAR_FUTURE)
        && attribute(subject, ORGANIZATION_NAME).is_none();
    match attribute(subject, COMMON_NAME) {
        _ if is_of_earlier_release => CertificateOwner::Named(String::new()),
        Some(name) if !name.is_empty() => CertificateOwner::Named(name),
        _ => CertificateOwner::Unnamed(
            [subject, extension(certificate, ALTERNATIVE_NAMES).unwrap_or_default()].concat(),
        ),
    }
}

/// Returns whether a certificate is of version 1 of X.509, which names no version.
pub(super) fn is_version_1(certificate: &[u8]) -> bool {
    signed_fields(certificate).next().is_some_and(|(tag, _)| tag != VERSION_TAG)
}

/// Returns whether a certificate may be used by the end that dials. One that names no usages may.
pub(super) fn allows_clients(certificate: &[u8]) -> bool {
    let usages = extension(certificate, EXTENDED_KEY_USAGE).and_then(|value| elements(value).next());
    usages.is_none_or(|(_, usages)| elements(usages).any(|(_, usage)| usage == CLIENT_AUTHENTICATION))
}

/// Returns the encoded issuer of a revocation list, which follows its algorithm (RFC 5280, section 5.1).
pub(super) fn issuer_of_list(list: &[u8]) -> Option<&[u8]> {
    signed_fields(list).filter(|(tag, _)| *tag == SEQUENCE_TAG).nth(1).map(|(_, issuer)| issuer)
}

/// Returns whether a revocation list names a certificate. The list's signature is not checked.
pub(super) fn revokes(list: &[u8], certificate: &[u8]) -> bool {
    let mut fields = signed_fields(certificate).filter(|(tag, _)| *tag != VERSION_TAG);
    let [serial, _, issuer] = [(); 3].map(|()| fields.next().unwrap_or_default().1);
    // The entries follow the algorithm and the issuer, and each begins with a serial number.
    let entries = signed_fields(list).filter(|(tag, _)| *tag == SEQUENCE_TAG).nth(2).unwrap_or_default().1;
    issuer_of_list(list) == Some(issuer)
        && elements(entries)
            .any(|(_, entry)| elements(entry).next().is_some_and(|(_, number)| number == serial))
}

/// Returns the fields of a certificate or a revocation list: a sequence whose first element is the signed part.
fn signed_fields(der: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let signed = elements(der).next().and_then(|(_, whole)| elements(whole).next());
    elements(signed.unwrap_or_default().1)
}

/// Returns the value of an extension of a certificate.
fn extension<'a>(certificate: &'a [u8], wanted: &[u8]) -> Option<&'a [u8]> {
    let (_, tagged) = signed_fields(certificate).find(|(tag, _)| *tag == EXTENSIONS_TAG)?;
    elements(elements(tagged).next()?.1).find_map(|(_, extension)| {
        let mut parts = elements(extension);
        // Whether it is critical may stand between the id and the value.
        parts.next().filter(|(_, id)| *id == wanted).and(parts.last()).map(|(_, value)| value)
    })
}

/// Returns the last value of an attribute of a distinguished name.
fn attribute(name: &[u8], wanted: &[u8]) -> Option<String> {
    let value = |(_, pair)| {
        let mut parts = elements(pair);
        parts.next().filter(|(_, id)| *id == wanted).and(parts.next())
    };
    let (tag, text) = elements(name).flat_map(|(_, set)| elements(set)).filter_map(value).last()?;
    Some(if tag == BMP_STRING_TAG {
        let units: Vec<u16> = text.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect();
        String::from_utf16_lossy(&units)
    } else {
        String::from_utf8_lossy(text).into_owned()
    })
}

/// Returns the tags and the contents of a row of DER values, up to the first malformed one.
fn elements(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (&[tag, first], mut rest) = bytes.split_first_chunk()?;
        let mut length = usize::from(first);
        // In the long form, the low bits give the number of bytes of the length. Three are enough for any
        // certificate.
        if first > 127 {
            let digits;
            (digits, rest) = rest.split_at_checked(length - 128).filter(|(digits, _)| digits.len() < 4)?;
            length = digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit));
        }
        let content;
        (content, bytes) = rest.split_at_checked(length)?;
        Some((tag, content))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::net::Authority;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use rustls::pki_types::pem::PemObject;

    fn name_in(certificate: &[u8]) -> String {
        PresentedCertificate::new(&[certificate.to_vec().into()]).name().to_owned()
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
    fn only_certificates_of_earlier_releases_count_as_unnamed() {
        let self_signed = |name: &str| {
            let mut params = CertificateParams::new(Vec::new()).expect("parameters");
            params.distinguished_name.push(DnType::CommonName, name);
            name_in(params.self_signed(&KeyPair::generate().expect("a key")).expect("signed").der())
        };
        assert_eq!(self_signed("app.example.org"), "app.example.org");
        assert_eq!(self_signed(AUTHORITY), "");
    }

    #[test]
    fn a_name_in_utf_16_is_decoded() {
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        let name = rcgen::DnValue::BmpString("änn".try_into().expect("a name"));
        params.distinguished_name.push(DnType::CommonName, name);
        let certificate = params.self_signed(&KeyPair::generate().expect("a key")).expect("signed");
        assert_eq!(name_in(certificate.der()), "änn");
    }
}
