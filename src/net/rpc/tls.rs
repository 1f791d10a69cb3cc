//! Mutual TLS 1.3: both ends need a certificate from the cluster's authority.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ConfigBuilder, ConfigSide, InvalidMessage,
    RootCertStore, ServerConfig, WantsVerifier, WantsVersions,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::names::{self, CertificateOwner, PresentedCertificate};
use super::own_certificate::{OwnCertificate, path_of};
use super::{CredentialError, NetworkStream};
use crate::system::locked;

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

/// This end's certificates, the authority that it trusts, and that authority's revocation lists. The files
/// are reread for each new connection, so they can be replaced without a restart.
#[derive(Clone)]
pub struct Tls {
    sources: Arc<[PemSource; 3]>,
    loaded: Arc<Mutex<LoadedTls>>,
}

#[derive(Clone)]
struct LoadedTls {
    /// The PEM contents from which this configuration was built.
    contents: Arc<[Vec<u8>; 3]>,
    client: TlsConnector,
    server: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    owner: CertificateOwner,
    certificate: Arc<OwnCertificate>,
    /// See [`Tls::check_dialling`].
    dialling: Result<(), CredentialError>,
    /// The number of times that the files have changed.
    generation: u64,
}

const KEY: &str = "the key";
const AUTHORITY: &str = "the authority";
const SERVER_ONLY: &str =
    "is for servers only: issue it with the extended key usage clientAuth, which members need, too";
const UNUSABLE_LIST: &str = "has a revocation list that cannot be used: it must be complete (no delta), of version 2, and name its next update";
const VERSION_1: &str =
    "is of X.509 version 1: issue it with extensions, such as subjectAltName, which make it version 3";

impl Tls {
    /// Creates the configuration. `certificate` holds this end's certificate and any intermediate
    /// certificates up to its authority, and `key` holds its private key. The other end of each connection
    /// must present a certificate signed by `authority`.
    pub fn new(certificate: &Pem, key: &Pem, authority: &Pem) -> Result<Self, CredentialError> {
        let sources = [("the certificate", certificate), (KEY, key), (AUTHORITY, authority)];
        let mut sources = sources.map(|(what, pem)| PemSource { what, pem: pem.clone() });
        for source in &mut sources {
            // Make the path absolute, because the program may change its working directory.
            if let Pem::File(path) = &mut source.pem {
                *path = std::path::absolute(&path).unwrap_or_else(|_| path.clone());
            }
        }
        let loaded = Self::load(&sources, Self::read(&sources)?)?;
        Ok(Self { sources: Arc::new(sources), loaded: Arc::new(Mutex::new(loaded)) })
    }

    /// Returns the identity that this end's certificate was issued to.
    pub fn owner(&self) -> CertificateOwner {
        self.loaded().owner.clone()
    }

    /// Returns the certificate that is in use.
    pub(crate) fn certificate(&self) -> Arc<OwnCertificate> {
        Arc::clone(&self.loaded().certificate)
    }

    /// Returns a counter that increases each time the files are reloaded with new contents.
    pub fn generation(&self) -> u64 {
        self.loaded().generation
    }

    /// Returns an error if this end cannot dial because its certificate is valid only for servers.
    pub fn check_dialling(&self) -> Result<(), CredentialError> {
        self.loaded().dialling.clone()
    }

    /// Returns whether an open connection's certificate, or any certificate in its chain, has been revoked.
    pub fn is_revoked(&self, certificate: &PresentedCertificate) -> bool {
        let PresentedCertificate { leaf, intermediates, verified_at, .. } = certificate;
        // Verify at the time of the handshake, not the current time. Otherwise an expiry error could hide a revocation.
        let verified = self.loaded().verifier.verify_client_cert(leaf, intermediates, *verified_at);
        matches!(verified, Err(rustls::Error::InvalidCertificate(CertificateError::Revoked)))
    }

    fn loaded(&self) -> MutexGuard<'_, LoadedTls> {
        locked(&self.loaded)
    }

    /// Reloads the files if they have changed, and returns true in that case. On an error, the previous files stay
    /// in use. An error occurs, for example, if the certificate has been replaced but its key has not been yet.
    pub fn reload(&self) -> Result<bool, CredentialError> {
        let contents = Self::read(&self.sources)?;
        let mut loaded = self.loaded();
        // Compare contents rather than modification times, because copying a file may preserve its time.
        let has_changed = *loaded.contents != contents;
        if has_changed {
            *loaded = LoadedTls { generation: loaded.generation + 1, ..Self::load(&self.sources, contents)? };
        }
        Ok(has_changed)
    }

    fn current(&self) -> LoadedTls {
        // Ignore a failed reload. A member reports the error elsewhere, and a client finds out when its old
        // certificate is refused.
        let _ = self.reload();
        self.loaded().clone()
    }

    fn read([certificate, key, authority]: &[PemSource; 3]) -> Result<[Vec<u8>; 3], CredentialError> {
        Ok([certificate.read()?, key.read()?, authority.read()?])
    }

    fn load(sources: &[PemSource; 3], contents: [Vec<u8>; 3]) -> Result<LoadedTls, CredentialError> {
        sources.iter().zip(&contents).try_for_each(|(source, bytes)| source.check_format(bytes))?;
        let texts = contents.each_ref().map(|bytes| crate::pem::normalize(bytes));
        let [certificate, key, authority] = sources;
        let chain = certificate.certificates(&texts[0])?;
        if names::is_version_1(&chain[0]) {
            return Err(certificate.error(VERSION_1));
        }
        let owner = names::owner_of(&chain[0]);
        let dialling =
            if names::allows_clients(&chain[0]) { Ok(()) } else { Err(certificate.error(SERVER_ONLY)) };
        let private = PrivateKeyDer::from_pem_slice(&texts[1]).map_err(|error| match error {
            pem::Error::NoItemsFound => key.error("the file contains no private key"),
            error => key.error(error),
        })?;
        let roots = Arc::new(authority.roots(&texts[2])?);
        let lists = authority.revocation_lists(&texts[2], &roots)?;
        let provider = crate::crypto::provider();
        let bad_list = |_| authority.error(UNUSABLE_LIST);
        // If an authority has no revocation list, none of its certificates counts as revoked.
        let of_servers =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .with_crls(lists.clone());
        let of_servers = of_servers.allow_unknown_revocation_status().build().map_err(bad_list)?;
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider).with_crls(lists);
        let verifier = verifier.allow_unknown_revocation_status().build().map_err(bad_list)?;
        let unfit = |error| match error {
            rustls::Error::InvalidCertificate(error) => certificate.error(defect(&error)),
            rustls::Error::InconsistentKeys(_) => {
                key.error("does not belong to the certificate, which must be the first in its file")
            }
            error => {
                key.error(format!("must be RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519 ({error})"))
            }
        };
        let path = path_of(&contents[0], &contents[2]);
        let own = Arc::new(OwnCertificate { chain: chain.clone(), verifier: Arc::clone(&of_servers), path });
        let client = builder(ClientConfig::builder_with_provider).with_webpki_verifier(of_servers);
        let client = client.with_client_auth_cert(chain.clone(), private.clone_key()).map_err(unfit)?;
        let server =
            builder(ServerConfig::builder_with_provider).with_client_cert_verifier(Arc::clone(&verifier));
        let server = Arc::new(server.with_single_cert(chain, private).map_err(unfit)?);
        let contents = Arc::new(contents);
        let client = Arc::new(client).into();
        Ok(LoadedTls { contents, client, server, verifier, owner, certificate: own, dialling, generation: 0 })
    }

    /// Performs the client side of the TLS handshake. The other end's certificate must be valid for the
    /// dialled host. TLS errors are returned as [`io::ErrorKind::PermissionDenied`], because a retry would
    /// fail in the same way. Network errors are returned unchanged.
    pub(super) async fn connect(&self, address: &str, stream: TcpStream) -> io::Result<NetworkStream> {
        let host = names::host_of(address);
        let refused =
            |why: Box<dyn Error + Send + Sync>| io::Error::new(io::ErrorKind::PermissionDenied, why);
        let name = ServerName::try_from(host.to_owned()).map_err(|error| refused(error.into()))?;
        let loaded = self.current();
        // The other end would refuse a server-only certificate without saying why.
        loaded.dialling.map_err(|error| refused(error.into()))?;
        match loaded.client.connect(name, stream).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(refused(tls_error(&error).cloned().map_or_else(|| error.into(), Into::into)))
            }
            connected => Ok(NetworkStream::Tls(Box::new(connected?.into()))),
        }
    }

    /// Performs the server side of the TLS handshake.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<NetworkStream> {
        Ok(NetworkStream::Tls(Box::new(TlsAcceptor::from(self.server()).accept(stream).await?.into())))
    }

    pub(super) fn server(&self) -> Arc<ServerConfig> {
        self.current().server
    }
}

/// Begins the configuration of a client or a server. It allows only TLS 1.3, as both ends run Coterie. With
/// earlier versions of TLS, a relay can give two sessions the same exporter value and so defeat the channel binding.
pub(super) fn builder<S: ConfigSide>(
    with_provider: fn(Arc<CryptoProvider>) -> ConfigBuilder<S, WantsVersions>,
) -> ConfigBuilder<S, WantsVerifier> {
    let builder = with_provider(crate::crypto::provider());
    builder.with_protocol_versions(&[&rustls::version::TLS13]).expect("ring supports TLS 1.3")
}

/// One of the three inputs of [`Tls::new`].
struct PemSource {
    /// The name that error messages use for this input.
    what: &'static str,
    pem: Pem,
}

impl PemSource {
    fn certificates(&self, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, CredentialError> {
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
        let all = all.map_err(|error| self.error(error))?;
        if all.is_empty() { Err(self.error("the file contains no certificate")) } else { Ok(all) }
    }

    /// Returns the authorities that are not revoked. Revoked ones are filtered out here, because rustls never checks
    /// a root certificate against the revocation lists.
    fn roots(&self, bytes: &[u8]) -> Result<RootCertStore, CredentialError> {
        let lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(bytes).flatten().collect();
        let lists: Vec<_> = lists.iter().filter_map(|list| names::parse_list(list)).collect();
        let damaged = || self.error("has a damaged certificate");
        let mut roots = RootCertStore::empty();
        for root in self.certificates(bytes)? {
            let is_revoked = |root| lists.iter().any(|list| names::revokes(list, &root));
            if lists.is_empty() || !names::parse(&root).map(is_revoked).ok_or_else(damaged)? {
                roots.add(root).map_err(|_| damaged())?;
            }
        }
        Ok(roots)
    }

    fn revocation_lists(
        &self,
        bytes: &[u8],
        roots: &RootCertStore,
    ) -> Result<Vec<CertificateRevocationListDer<'static>>, CredentialError> {
        let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(bytes).collect();
        let lists = lists.map_err(|_| self.error("has a revocation list that is damaged or cut off"))?;
        // Reject two lists from one issuer, because the verifier would use the first and silently ignore the newer
        // list.
        let issuers: BTreeSet<_> =
            lists.iter().map(|list| names::encoded(&names::parse_list(list)?.tbs_cert_list.issuer)).collect();
        // Also reject a list whose issuer name matches two authorities with different keys. The verifier would check
        // the list against both keys, and refuse all certificates of the authority that did not sign it.
        let has_namesakes = |issuer: Option<&[u8]>| {
            let named = roots.roots.iter().filter(|root| Some(&*root.subject) == issuer);
            named.map(|root| &*root.subject_public_key_info).collect::<BTreeSet<_>>().len() > 1
        };
        let label = b"BEGIN X509 CRL";
        let why = if bytes.windows(label.len()).filter(|window| window == label).count() > lists.len() {
            "has a revocation list that does not begin at the start of a line"
        } else if issuers.contains(&None) {
            UNUSABLE_LIST
        } else if issuers.iter().copied().any(has_namesakes) {
            "has a revocation list, and two authorities of its issuer's name: give the new authority another name"
        } else if issuers.len() < lists.len() {
            "has two revocation lists of one issuer: keep only the newest"
        } else {
            return Ok(lists);
        };
        Err(self.error(why))
    }

    /// Rejects formats that the PEM parser would skip, or report only as "no items found".
    fn check_format(&self, bytes: &[u8]) -> Result<(), CredentialError> {
        let contains = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        let is_encrypted = contains(b"BEGIN ENCRYPTED PRIVATE KEY") || contains(b"Proc-Type: 4,ENCRYPTED");
        // Detect DER data by its first two bytes, a pair that never occurs in ASCII text.
        let has_der = bytes.windows(2).any(|pair| matches!(pair, [0x30, 0x81..=0x83]));
        let why = if self.what == KEY && is_encrypted {
            "is encrypted with a password: decrypt it with `openssl pkey -in OLD -out NEW`"
        } else if matches!(bytes, [0x30, ..]) && !contains(b"-----BEGIN") {
            "is binary (DER or PKCS #12): convert it to PEM with openssl"
        } else if self.what == AUTHORITY && has_der {
            "has binary data: convert a revocation list to PEM with `openssl crl -inform DER`"
        } else {
            return Ok(());
        };
        Err(self.error(why))
    }

    fn read(&self) -> Result<Vec<u8>, CredentialError> {
        match &self.pem {
            Pem::File(path) => std::fs::read(path).map_err(|error| self.error(error)),
            Pem::Bytes(bytes) => Ok(bytes.clone()),
        }
    }

    fn error(&self, why: impl Display) -> CredentialError {
        let why = match &self.pem {
            Pem::File(path) => format!("{}, {}: {why}", self.what, path.display()),
            Pem::Bytes(_) => format!("{}: {why}", self.what),
        };
        CredentialError { why, is_of_authority: self.what == AUTHORITY }
    }
}

/// Returns the TLS error that has caused an I/O error, if any.
pub(super) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Describes an I/O error. Suggests a fix if one end has refused the other's certificate.
pub(super) fn explained(error: &io::Error) -> String {
    match tls_error(error) {
        Some(rustls::Error::InvalidCertificate(why)) => format!("the other end's certificate {}", defect(why)),
        Some(rustls::Error::InvalidCertRevocationList(_)) => {
            "the revocation list in the authority's file is not signed by the issuer that it names".to_owned()
        }
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateRevoked)) => {
            "the certificate of this end is revoked: ask for a new one".to_owned()
        }
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            "the certificate of this end has expired or is not valid yet: renew it, or set the clock of the other machine".to_owned()
        }
        Some(rustls::Error::AlertReceived(why)) => format!(
            "the other end refused the certificate of this end ({why:?}): it must be signed by the members' authority, and a member's must name its host"
        ),
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the other end sends plain text: it has no secret or certificate for TLS, or runs an earlier release".to_owned()
        }
        _ => error.to_string(),
    }
}

/// Says what is wrong with a certificate.
pub(super) fn defect(error: &CertificateError) -> String {
    use CertificateError as Error;
    let words = match error {
        Error::Expired | Error::ExpiredContext { .. } => {
            "has expired: renew it, or set the clock of this machine"
        }
        Error::NotValidYet | Error::NotValidYetContext { .. } => {
            "is not valid yet: set the clock of this machine"
        }
        Error::Revoked => "is revoked: give it a new one",
        Error::UnknownIssuer | Error::BadSignature => "must be signed by the authority in `tls`",
        Error::BadEncoding => "is damaged",
        Error::InvalidPurpose | Error::InvalidPurposeContext { .. } => {
            "lacks an extended key usage: clients need clientAuth, and members both serverAuth and clientAuth"
        }
        Error::NotValidForName | Error::NotValidForNameContext { .. } => {
            return format!("must name its host among its alternative names ({error})");
        }
        // rustls has no variants for these webpki errors, so they are matched by their text.
        Error::Other(other) => match other.to_string().as_str() {
            "UnsupportedCertVersion" => VERSION_1,
            "CaUsedAsEndEntity" => "is that of an authority (CA:TRUE): use one that the authority has signed",
            "EndEntityUsedAsCa" => "is signed by a certificate that is not that of an authority (CA:TRUE)",
            "UnsupportedCriticalExtension" => "has an unknown critical extension: issue it without that",
            code => return format!("is not valid ({code})"),
        },
        _ => return format!("is not valid ({error})"),
    };
    words.to_owned()
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tls(…)")
    }
}

/// Omits the PEM bytes, so that private keys never appear in logs.
impl std::fmt::Debug for Pem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Bytes(bytes) => write!(f, "{} bytes", bytes.len()),
        }
    }
}
