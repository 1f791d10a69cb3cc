//! The cryptography of all TLS connections.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};

#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but the other provider is a large build of C"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    // By default P-384 comes first. It is slow, and OpenSSL answers it by asking for another hello.
    let kx_groups = vec![X25519, SECP256R1, SECP384R1];
    Arc::new(CryptoProvider { kx_groups, ..rustls::crypto::ring::default_provider() })
}
