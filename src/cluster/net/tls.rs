//! Mutual TLS 1.3: both ends need a certificate from the cluster's authority.

use rustls::CertificateError::{Expired, ExpiredContext};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{AlertDescription, ClientConfig, RootCertStore, ServerConfig};
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// An encrypted connection.
pub(super) type TlsStream = tokio_rustls::TlsStream<TcpStream>;

/// Certificates or a key in PEM.
#[derive(Clone, PartialEq, Eq)]
pub enum Pem {
    /// A file that contains the PEM text.
    File(PathBuf),
    /// The PEM text itself.
    Bytes(Vec<u8>),
}

/// The certificates of this end, and the authority that it trusts. Their files are read again for each new connection, so
/// that they can be replaced without a restart.
#[derive(Clone)]
pub struct Tls {
    sources: Arc<[Pem; 3]>,
    loaded: Arc<Mutex<LoadedTls>>,
}

#[derive(Clone)]
struct LoadedTls {
    /// The contents from which this was made.
    contents: Arc<[Vec<u8>; 3]>,
    client: TlsConnector,
    server: TlsAcceptor,
    name: String,
}

const PARTS: [&str; 3] = ["the certificate", "the key", "the authority"];

/// Why certificates cannot be used: a file cannot be read or does not contain what it should, the certificate
/// and the key do not match, or the other end's certificate was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

impl Tls {
    /// Creates the configuration from this end's certificate (with the intermediate certificates up to its
    /// authority), its private key, and the authority that must have signed the certificates of the other
    /// ends.
    pub fn new(certificate: &Pem, key: &Pem, authority: &Pem) -> Result<Self, TlsError> {
        // The program may change its working directory.
        let sources = [certificate, key, authority].map(|source| match source {
            Pem::File(path) => Pem::File(std::path::absolute(path).unwrap_or_else(|_| path.clone())),
            Pem::Bytes(_) => source.clone(),
        });
        let loaded = Self::load(&sources, Self::read(&sources)?)?;
        Ok(Self { sources: Arc::new(sources), loaded: Arc::new(Mutex::new(loaded)) })
    }

    /// Returns the name in this end's certificate, which may be empty.
    pub fn name(&self) -> String {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner).name.clone()
    }

    /// Loads the files if they have changed, and returns whether they have. After an error, such as for a new certificate
    /// whose key is not there yet, the earlier ones stay in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let contents = Self::read(&self.sources)?;
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        // The contents are compared, not the times of the files, which a copy may preserve.
        let has_changed = *loaded.contents != contents;
        if has_changed {
            *loaded = Self::load(&self.sources, contents)?;
        }
        Ok(has_changed)
    }

    fn current(&self) -> LoadedTls {
        // Members report the error, and clients learn of it when the earlier certificate is refused.
        let _ = self.reload();
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn read([certificate, key, authority]: &[Pem; 3]) -> Result<[Vec<u8>; 3], TlsError> {
        Ok([certificate.bytes(PARTS[0])?, key.bytes(PARTS[1])?, authority.bytes(PARTS[2])?])
    }

    fn load([certificate, key, authority]: &[Pem; 3], contents: [Vec<u8>; 3]) -> Result<LoadedTls, TlsError> {
        let chain = certificate.certificates(PARTS[0], &contents[0])?;
        let name = super::names::name_in(&chain[0]);
        let key =
            PrivateKeyDer::from_pem_slice(&contents[1]).map_err(|error| key.unreadable(PARTS[1], &error))?;
        let mut roots = RootCertStore::empty();
        for root in authority.certificates(PARTS[2], &contents[2])? {
            roots.add(root).map_err(|error| authority.unreadable(PARTS[2], &error))?;
        }
        let roots = Arc::new(roots);
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        // Both ends are of this package, so no earlier version of TLS is needed.
        let versions = &[&rustls::version::TLS13];
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(versions)
            .and_then(|builder| {
                let builder = builder.with_root_certificates(Arc::clone(&roots));
                builder.with_client_auth_cert(chain.clone(), key.clone_key())
            })
            .map_err(unfit)?;
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider))
            .build()
            .map_err(unfit)?;
        let server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .and_then(|builder| builder.with_client_cert_verifier(verifier).with_single_cert(chain, key))
            .map_err(unfit)?;
        Ok(LoadedTls {
            contents: Arc::new(contents),
            client: Arc::new(client).into(),
            server: Arc::new(server).into(),
            name,
        })
    }

    /// Performs the TLS handshake of the end that has dialled. The other end's certificate must be valid for
    /// the dialled host. A failure of TLS itself gives [`io::ErrorKind::PermissionDenied`], because another
    /// attempt would fail as well; errors of the network are returned as they are.
    pub(super) async fn connect(&self, address: &str, stream: TcpStream) -> io::Result<TlsStream> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        // An IPv6 address has brackets before a port, but not in a certificate.
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let refused = |why: String| io::Error::new(io::ErrorKind::PermissionDenied, TlsError(why));
        let name = ServerName::try_from(host.to_owned()).map_err(|error| refused(error.to_string()))?;
        let connected = self.current().client.connect(name, stream).await;
        connected.map(Into::into).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => refused(explained(&error)),
            _ => error,
        })
    }

    /// Performs the TLS handshake of the end that was dialled.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream> {
        self.current().server.accept(stream).await.map(Into::into)
    }
}

impl Pem {
    fn certificates(&self, what: &str, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
        let found = found.map_err(|error| self.unreadable(what, &error))?;
        if found.is_empty() {
            Err(self.unreadable(what, &"the file contains no certificate"))
        } else {
            Ok(found)
        }
    }

    fn bytes(&self, what: &str) -> Result<Vec<u8>, TlsError> {
        match self {
            Self::File(path) => std::fs::read(path).map_err(|error| self.unreadable(what, &error)),
            Self::Bytes(bytes) => Ok(bytes.clone()),
        }
    }

    fn unreadable(&self, what: &str, why: &dyn Display) -> TlsError {
        match self {
            Self::File(path) => TlsError(format!("{what}, {}: {why}", path.display())),
            Self::Bytes(_) => TlsError(format!("{what}: {why}")),
        }
    }
}

/// Says what to do if one end has refused the other's certificate.
pub(super) fn explained(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. })) => {
            "the other end's certificate has expired: renew it, or set the clock of this machine".to_owned()
        }
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            "the certificate of this end has expired or is not valid yet: renew it, or set the clock of the other machine".to_owned()
        }
        Some(rustls::Error::InvalidCertificate(why)) => format!(
            "the other end's certificate was refused ({why:?}): it must name its host, and be signed by the authority in \
             `tls`"
        ),
        Some(rustls::Error::AlertReceived(why)) => format!(
            "the other end refused the certificate of this end ({why:?}): it must be signed by the members' authority"
        ),
        _ => error.to_string(),
    }
}

fn unfit(error: impl Display) -> TlsError {
    TlsError(error.to_string())
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tls(…)")
    }
}

/// Leaves out the bytes, so that no key gets into logs.
impl std::fmt::Debug for Pem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Bytes(bytes) => write!(f, "{} bytes", bytes.len()),
        }
    }
}
