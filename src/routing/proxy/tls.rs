//! Encrypted connections: the proxy's certificate for clients, and the authorities that sign those of backends.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::flow::Stream;

/// The files of the proxy's own certificate.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The certificate, with the intermediate ones, in PEM.
    pub certificate: PathBuf,
    /// Its private key in PEM.
    pub key: PathBuf,
}

/// The proxy's certificate. It is read again when its file changes.
pub(super) struct Identity {
    files: CertificateFiles,
    current: Mutex<(Option<SystemTime>, TlsAcceptor)>,
}

fn wrong(file: &std::path::Path, error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("{}: {error}", file.display()))
}

impl CertificateFiles {
    fn changed(&self) -> Option<SystemTime> {
        let changed = |file| std::fs::metadata(file).and_then(|data| data.modified()).ok();
        changed(&self.certificate).max(changed(&self.key))
    }

    fn acceptor(&self) -> io::Result<TlsAcceptor> {
        let chain = CertificateDer::pem_file_iter(&self.certificate)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
            .map_err(|error| wrong(&self.certificate, error))?;
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(|error| wrong(&self.key, error))?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|error| wrong(&self.certificate, error))?;
        // Tells clients that offer HTTP/2 to do without it.
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config).into())
    }
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

impl Identity {
    pub(super) fn new(files: CertificateFiles) -> io::Result<Self> {
        let current = Mutex::new((files.changed(), files.acceptor()?));
        Ok(Self { files, current })
    }

    /// Reads the files again if they have changed. If they make no sense, the last certificate stays.
    pub(super) fn refresh(&self) {
        let changed = self.files.changed();
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if changed == current.0 {
            return;
        }
        // Noted also if the files are unusable, so that the warning comes once for each change.
        current.0 = changed;
        match self.files.acceptor() {
            Ok(acceptor) => {
                current.1 = acceptor;
                tracing::info!(target: "coterie::proxy", "read the new certificate {}", self.files.certificate.display());
            }
            Err(error) => {
                tracing::warn!(target: "coterie::proxy", "keeps the old certificate, because the new one is unusable: {error}");
            }
        }
    }

    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        let acceptor = self.current.lock().unwrap_or_else(PoisonError::into_inner).1.clone();
        acceptor.accept(stream).await.map(Stream::secure)
    }
}

/// Returns what checks the certificates of backends by the authorities in a PEM file.
pub(super) fn connector(authorities: &std::path::Path) -> io::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    let certificates =
        CertificateDer::pem_file_iter(authorities).map_err(|error| wrong(authorities, error))?;
    for root in certificates {
        // Collections of authorities may contain some that are too old for us.
        let _ = roots.add(root.map_err(|error| wrong(authorities, error))?);
    }
    if roots.is_empty() {
        return Err(wrong(authorities, "contains no certificate of an authority"));
    }
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| wrong(authorities, error))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config).into())
}

pub(super) async fn connect(connector: &TlsConnector, host: &str, stream: TcpStream) -> io::Result<Stream> {
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
    connector.connect(name, stream).await.map(Stream::secure).map_err(|error| {
        if error.to_string().contains("CaUsedAsEndEntity") {
            let remedy = "its certificate is that of an authority, which may only sign others; create one with \
                          `coterie certs`, or with openssl's option `-addext basicConstraints=critical,CA:FALSE`";
            return io::Error::other(remedy);
        }
        error
    })
}
