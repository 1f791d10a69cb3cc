//! A certificate authority for tests, and for clusters that do not already have one. It issues the
//! certificates that members and clients use to authenticate each other.
//!
//! Its certificates do not expire in practice. Nothing renews them automatically, so an expiry could stop a
//! cluster unexpectedly. Users who need revocation bring their own certificate authority.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, DnsName, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;

use super::CredentialError;
use super::names::{AUTHORITY, ORGANIZATION};

/// A certificate authority.
pub struct Authority {
    certificate: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its private key, in PEM.
pub struct IssuedCertificate {
    /// The certificate, which is public.
    pub certificate: String,
    /// The private key, which must be kept secret.
    pub key: String,
}

impl From<rcgen::Error> for CredentialError {
    fn from(error: rcgen::Error) -> Self {
        Self::new(error.to_string())
    }
}

impl Authority {
    /// Creates an authority with a new key.
    pub fn new() -> Result<Self, CredentialError> {
        let key = KeyPair::generate()?;
        Self::from_pem(&params().self_signed(&key)?.pem(), &key.serialize_pem())
    }

    /// Restores an authority from its [`Authority::certificate`] and its [`Authority::key`].
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, CredentialError> {
        let issuer = Issuer::new(params(), KeyPair::from_pem(key)?);
        Ok(Self { certificate: certificate.to_owned(), key: key.to_owned(), issuer })
    }

    /// Returns the authority's certificate, in PEM. Members and clients need it to verify issued
    /// certificates.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the authority's private key, in PEM. Everyone who has it can issue certificates that give
    /// access to the cluster.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Issues a certificate with the common name `name`, valid for the host names or addresses in `names`. For a
    /// client, `names` may be empty.
    pub fn issue(&self, name: &str, names: &[String]) -> Result<IssuedCertificate, CredentialError> {
        if let Some(wrong) = names.iter().find(|name| !is_host(name)) {
            let hint =
                if wrong.contains('*') { "; a wildcard is `*.` before two labels or more" } else { "" };
            return Err(CredentialError::new(format!(
                "{wrong:?} is neither a host name nor an address{hint}"
            )));
        }
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(names.to_vec())?;
        // Set the organization field, so that `owner_of` can tell this certificate from those that earlier
        // releases issued. Their common name does not identify a user.
        params.distinguished_name.push(DnType::OrganizationName, ORGANIZATION);
        params.distinguished_name.push(DnType::CommonName, name);
        // A member uses the same certificate for incoming and outgoing connections.
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        // RFC 5280 §4.2.1.1 requires this extension, and strict verifiers check it.
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer)?;
        let unrelated = "the authority's certificate and key do not belong together";
        self.verify_issued(certificate.der())
            .map_err(|why| CredentialError::new(format!("{unrelated}: {why}")))?;
        Ok(IssuedCertificate { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Verifies an issued certificate against this authority's certificate, in case the caller has mixed up
    /// the files of two authorities.
    fn verify_issued(&self, certificate: &CertificateDer<'_>) -> Result<(), Box<dyn std::error::Error>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.certificate.as_bytes())?)?;
        let provider = crate::crypto::provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
        Ok(verifier.verify_client_cert(certificate, &[], UnixTime::now()).map(drop)?)
    }
}

/// Returns whether `name` is a host name, wildcard or IP address that TLS verification can match.
fn is_host(name: &str) -> bool {
    match name.strip_prefix("*.") {
        // The verifier ignores a wildcard that is followed by a single label.
        Some(domain) => domain.trim_end_matches('.').contains('.') && DnsName::try_from(domain).is_ok(),
        None => ServerName::try_from(name).is_ok(),
    }
}

/// Returns the parameters of the authority's certificate. They are always the same, so that an authority can
/// be restored from its key.
fn params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, AUTHORITY);
    // A path length of 0: this authority signs no other authorities.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    params
}
