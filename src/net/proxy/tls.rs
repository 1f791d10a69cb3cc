//! TLS support. Loads the certificate that the proxy presents to clients, and the CA certificates that it
//! uses to verify backends.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::Acceptor;
use rustls::{AlertDescription, ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, TlsAcceptor, TlsConnector};

use super::ProxySettings;
use super::endpoints::Dialer;
use super::idle::with_descriptor;
use super::locked;
use super::stream::Stream;

/// The files of the proxy's own certificate.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The PEM file that holds the certificate and any intermediate certificates.
    pub certificate: PathBuf,
    /// The PEM file that holds the certificate's private key.
    pub key: PathBuf,
}

/// The proxy's certificate. It is loaded again when the contents of its files change.
pub(super) struct Identity {
    source: Mutex<CertificateSource>,
    config: Mutex<Arc<ServerConfig>>,
}

/// The files of a certificate, and what they contained when they were last read.
struct CertificateSource {
    files: CertificateFiles,
    /// `None` if a file could not be read.
    contents: Option<CertificatePem>,
}

/// The contents of [`CertificateFiles`].
#[derive(Clone, PartialEq, Eq)]
struct CertificatePem {
    certificate: Vec<u8>,
    key: Vec<u8>,
}

fn wrong(file: &Path, error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("{}: {error}", file.display()))
}

fn read_pem(file: &Path) -> io::Result<Vec<u8>> {
    Ok(crate::pem::normalize(&with_descriptor(|| std::fs::read(file)).map_err(|error| wrong(file, error))?))
}

impl CertificateFiles {
    fn read(&self) -> io::Result<CertificatePem> {
        Ok(CertificatePem { certificate: read_pem(&self.certificate)?, key: read_pem(&self.key)? })
    }

    /// Returns whether one of the files is a pipe or a device, which a second read could wait for forever.
    fn has_special_file(&self) -> bool {
        let is_special = |file: &Path| std::fs::metadata(file).is_ok_and(|data| !data.is_file());
        is_special(&self.certificate) || is_special(&self.key)
    }

    fn config(&self, contents: &CertificatePem) -> io::Result<Arc<ServerConfig>> {
        let chain = CertificateDer::pem_slice_iter(&contents.certificate)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| wrong(&self.certificate, error))?;
        let key = PrivateKeyDer::from_pem_slice(&contents.key).map_err(|error| wrong(&self.key, error))?;
        let mut config = ServerConfig::builder_with_provider(crate::crypto::provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|error| self.explain(&error))?;
        // The proxy does not speak HTTP/2, so a client that offers it falls back to one of these protocols.
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        Ok(Arc::new(config))
    }

    fn explain(&self, error: &rustls::Error) -> io::Error {
        let text = error.to_string();
        if text.contains("UnsupportedCertVersion") {
            let problem = "it is a certificate of version 1; issue one of version 3, with a subjectAltName";
            wrong(&self.certificate, problem)
        } else if text.contains("private key") {
            let kinds = "RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384 (not P-521), or Ed25519";
            wrong(&self.key, format!("the key must be {kinds}"))
        } else if text.contains("KeyMismatch") {
            let problem = format!("its first certificate does not belong to the key {}", self.key.display());
            wrong(&self.certificate, problem)
        } else {
            wrong(&self.certificate, text)
        }
    }
}

impl CertificateSource {
    fn load(files: CertificateFiles) -> io::Result<(Self, Arc<ServerConfig>)> {
        let contents = files.read()?;
        let config = files.config(&contents)?;
        Ok((Self { files, contents: Some(contents) }, config))
    }
}

impl Identity {
    pub(super) fn new(files: CertificateFiles) -> io::Result<Self> {
        let (source, config) = CertificateSource::load(files)?;
        Ok(Self { source: Mutex::new(source), config: Mutex::new(config) })
    }

    /// Loads the certificate from `files`, which may be the same files as before.
    pub(super) fn replace(&self, files: CertificateFiles) -> io::Result<()> {
        let mut source = locked(&self.source);
        let (new_source, config) = CertificateSource::load(files)?;
        *source = new_source;
        *locked(&self.config) = config;
        Ok(())
    }

    /// Loads the certificate again if its files have changed. If they are invalid, the previous certificate
    /// stays in use.
    pub(super) fn refresh(&self) {
        let mut source = locked(&self.source);
        if source.files.has_special_file() {
            return;
        }
        // Compare contents rather than modification times, because moving or copying a file may preserve its time.
        let contents = source.files.read();
        if contents.as_ref().ok() == source.contents.as_ref() {
            return;
        }
        // Record the change even if the files are unusable, so that the warning is logged only once per change.
        source.contents = contents.as_ref().ok().cloned();
        let files = &source.files;
        match contents.and_then(|contents| files.config(&contents)) {
            Ok(config) => {
                *locked(&self.config) = config;
                tracing::info!(target: "coterie::proxy", "read the new certificate {}", files.certificate.display());
            }
            Err(error) => {
                tracing::warn!(target: "coterie::proxy", "keeps the old certificate, because the new one is unusable: {error}");
            }
        }
    }

    /// Performs the TLS handshake with an HTTP client. If the client sends a plain HTTP request instead, this
    /// returns an unencrypted stream, so that the proxy can reply with an HTTP error.
    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first[0].is_ascii_uppercase() {
            return Ok(Stream::plain(stream));
        }
        let acceptor = TlsAcceptor::from(Arc::clone(&locked(&self.config)));
        acceptor.accept(stream).await.map(Stream::secure)
    }

    /// Reads a client's `ClientHello`.
    pub(super) async fn hello(&self, stream: TcpStream) -> io::Result<StartedTls> {
        let handshake = Box::new(Box::pin(LazyConfigAcceptor::new(Acceptor::default(), stream)).await?);
        Ok(StartedTls { handshake, config: Arc::clone(&locked(&self.config)) })
    }
}

/// A TLS handshake that is paused after the `ClientHello`.
pub(super) struct StartedTls {
    handshake: Box<StartHandshake<TcpStream>>,
    config: Arc<ServerConfig>,
}

impl StartedTls {
    /// Returns the protocols that the client offers (ALPN).
    pub(super) fn protocols(&self) -> Vec<Vec<u8>> {
        self.handshake.client_hello().alpn().into_iter().flatten().map(<[u8]>::to_vec).collect()
    }

    pub(super) async fn accept(self, protocol: Option<&[u8]>) -> io::Result<Stream> {
        let mut config = Arc::unwrap_or_clone(self.config);
        config.alpn_protocols = protocol.map(<[u8]>::to_vec).into_iter().collect();
        self.handshake.into_stream(Arc::new(config)).await.map(Stream::secure)
    }
}

/// Encrypted connections to backends.
impl Dialer {
    pub(super) fn tls_config(&self) -> io::Result<Arc<ClientConfig>> {
        Ok(Arc::clone(match &mut *locked(&self.tls) {
            Some(config) => config,
            missing => missing.insert(client_config(&self.settings)?),
        }))
    }

    /// Reloads the CA certificates if they have been loaded before.
    pub(super) fn reload_authorities(&self) -> io::Result<()> {
        if locked(&self.tls).is_some() {
            let config = client_config(&self.settings)?;
            *locked(&self.tls) = Some(config);
        }
        Ok(())
    }

    /// Performs the TLS handshake with `host`, and checks its certificate. `offered` lists the client's ALPN protocols.
    pub(super) async fn secure(&self, host: &str, offered: &[Vec<u8>], tcp: TcpStream) -> io::Result<Stream> {
        let mut config = self.tls_config()?;
        if self.settings.is_tcp {
            let protocols = if offered.is_empty() { &self.settings.backend_protocols } else { offered };
            Arc::make_mut(&mut config).alpn_protocols = protocols.to_vec();
        }
        let name =
            ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
        match TlsConnector::from(config).connect(name, tcp).await {
            Err(error) if error.to_string().contains("CaUsedAsEndEntity") => Err(io::Error::other(
                "its certificate is that of an authority, which may only sign others; create one with \
                 `coterie certs`, or with openssl's option `-addext basicConstraints=critical,CA:FALSE`",
            )),
            connected => connected.map(Stream::secure),
        }
    }
}

/// Returns whether a handshake has failed because the server speaks none of the protocols that were offered.
pub(super) fn refuses_protocol(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)))
}

/// Returns `path` itself if it is a file. For a directory, returns the files that OpenSSL would read. These
/// have names like `1a2b3c4d.0`, as created by `openssl rehash`.
fn authority_files(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = with_descriptor(|| std::fs::read_dir(path)) else { return vec![path.to_owned()] };
    let is_hashed = |file: &PathBuf| {
        let name = file.file_name().and_then(|name| name.to_str()?.split_once('.'));
        name.is_some_and(|(hash, number)| hash.len() == 8 && number.parse::<u32>().is_ok()) && file.is_file()
    };
    entries.flatten().map(|entry| entry.path()).filter(is_hashed).collect()
}

fn client_config(settings: &ProxySettings) -> io::Result<Arc<ClientConfig>> {
    let ProxySettings { authorities, stored_authorities, .. } = settings;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(stored_authorities.iter().map(|der| CertificateDer::from_slice(der)));
    for file in authorities.iter().flat_map(|path| authority_files(path)) {
        for root in CertificateDer::pem_slice_iter(&read_pem(&file)?) {
            // CA bundles may contain old certificates that rustls rejects. These are skipped.
            let _ = roots.add(root.map_err(|error| wrong(&file, error))?);
        }
    }
    if roots.is_empty() {
        let path = authorities.first().map_or(Path::new("the system"), PathBuf::as_path);
        return Err(wrong(path, "contains no certificate of an authority"));
    }
    let mut config = ClientConfig::builder_with_provider(crate::crypto::provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
