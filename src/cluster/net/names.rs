//! The name in a certificate.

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

/// Returns the common name of a certificate's subject (RFC 5280, section 4.1); an empty text if there is none.
pub(super) fn name_in(certificate: &[u8]) -> String {
    let name = || {
        // A certificate is a sequence whose first element is the signed part.
        let (_, signed) = elements(elements(certificate).next()?.1).next()?;
        // The serial number and the algorithm come first.
        let mut fields =
            elements(signed).filter(|(tag, _)| *tag != VERSION_TAG).skip(2).map(|(_, field)| field);
        let (issuer, validity, subject) = (fields.next()?, fields.next()?, fields.next()?);
        // Earlier releases have written the first host there, which is the same for many certificates.
        let is_of_earlier_release = attribute(issuer, COMMON_NAME) == Some(AUTHORITY.as_bytes())
            && validity.ends_with(FAR_FUTURE)
            && attribute(subject, ORGANIZATION_NAME).is_none();
        attribute(subject, COMMON_NAME).filter(|_| !is_of_earlier_release)
    };
    String::from_utf8_lossy(name().unwrap_or_default()).into_owned()
}

/// Returns the last value of an attribute of a distinguished name.
fn attribute<'a>(name: &'a [u8], wanted: &[u8]) -> Option<&'a [u8]> {
    let value = |(_, pair)| {
        let mut parts = elements(pair);
        parts.next().filter(|(_, id)| *id == wanted).and(parts.next()).map(|(_, value)| value)
    };
    elements(name).flat_map(|(_, set)| elements(set)).filter_map(value).last()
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
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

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
}
