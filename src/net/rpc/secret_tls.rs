//! TLS 1.3 for connections whose two ends share a secret but have no certificates.
//!
//! The accepting end presents a throwaway certificate, and the dialling end accepts any certificate, so TLS alone
//! authenticates nobody. Authentication comes from the proofs of the secret, which cover the session's exporter value
//! (`tls-exporter`, RFC 9266). A decrypting relay has a separate session with each end. The two exporter values differ,
//! so neither end accepts the other's proof.
//!
//! We do not use TLS with a pre-shared key: the member would have to know the user's name before the handshake
//! in order to derive the user's secret. Each session exchanges proofs once, and sessions are never resumed.

use std::io;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::Acceptor;
use rustls::{ClientConfig, DigitallySignedStruct, PeerIncompatible, ServerConfig, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};

use super::tls::{TlsStream, builder};
use super::{HandshakeError, NetworkStream, Secret, Tls};

/// The application protocol (ALPN) that distinguishes these connections from those that use certificates.
const PROTOCOL: &[u8] = b"coterie-secret";
/// The label for the exporter value (RFC 9266, section 2). The value is 32 bytes long and uses an empty context.
const LABEL: &[u8] = b"EXPORTER-Channel-Binding";
/// The first byte that a TLS client sends: the record type for a handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// A member's configuration for TLS connections that are authenticated by a secret alone.
#[derive(Clone, Debug)]
pub struct SecretTls {
    /// The secret that authenticates these connections.
    pub secret: Secret,
    /// Whether the member uses TLS with a secret for all its connections, both incoming and outgoing.
    pub is_required: bool,
    server: Arc<ServerConfig>,
}

impl SecretTls {
    /// Creates a certificate and its key, which exist only in memory.
    pub fn new(secret: Secret, is_required: bool) -> io::Result<Self> {
        let made = rcgen::generate_simple_self_signed(Vec::new()).map_err(io::Error::other)?;
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let server = builder(ServerConfig::builder_with_provider).with_no_client_auth();
        let mut server =
            server.with_single_cert(vec![made.cert.into()], key.into()).map_err(io::Error::other)?;
        server.alpn_protocols = vec![PROTOCOL.to_vec()];
        server.send_tls13_tickets = 0;
        Ok(Self { secret, is_required, server: Arc::new(server) })
    }

    /// Performs the server side of the TLS handshake, if the dialling end starts one. `tls` holds the
    /// member's certificates.
    pub async fn accept(&self, stream: TcpStream, tls: Option<&Tls>) -> io::Result<NetworkStream> {
        if !self.is_required && tls.is_none() {
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first != [TLS_HANDSHAKE] {
                return Ok(NetworkStream::Plain(stream));
            }
        }
        // A plain-text client gets a TLS alert here. Clients of all releases take it to mean that TLS is required.
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let has_secret = start.client_hello().alpn().is_some_and(|mut names| names.any(|it| it == PROTOCOL));
        let certified = tls.filter(|_| !has_secret);
        let server = certified.map_or_else(|| Arc::clone(&self.server), Tls::server);
        let stream = Box::new(start.into_stream(server).await?.into());
        Ok(if certified.is_some() { NetworkStream::Tls(stream) } else { NetworkStream::SecretTls(stream) })
    }
}

/// Performs the client side of the TLS handshake.
pub(super) async fn connect(stream: TcpStream) -> Result<NetworkStream, HandshakeError> {
    let client = builder(ClientConfig::builder_with_provider);
    let verifier = Arc::new(AnyCertificate(client.crypto_provider().signature_verification_algorithms));
    let mut client = client.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    client.alpn_protocols = vec![PROTOCOL.to_vec()];
    client.resumption = Resumption::disabled();
    let name = ServerName::from(stream.peer_addr()?.ip());
    let stream = TlsConnector::from(Arc::new(client)).connect(name, stream).await?;
    // A member that requires certificates does not select this ALPN protocol.
    if stream.get_ref().1.alpn_protocol() != Some(PROTOCOL) {
        return Err(HandshakeError::NoCertificate);
    }
    Ok(NetworkStream::SecretTls(Box::new(stream.into())))
}

/// Returns the exporter value, which is the same at both ends and unique to this session.
pub(super) fn exporter_value(stream: &TlsStream) -> io::Result<[u8; 32]> {
    match stream {
        TlsStream::Client(stream) => stream.get_ref().1.export_keying_material([0; 32], LABEL, Some(&[])),
        TlsStream::Server(stream) => stream.get_ref().1.export_keying_material([0; 32], LABEL, Some(&[])),
    }
    .map_err(io::Error::other)
}

/// A verifier that accepts any certificate, provided that the handshake was signed with that certificate's key.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
