//! Secrets, and the proof that an end knows it without sending it.

use bytes::Bytes;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::{fmt, io};

/// The secret that the members and clients of a cluster share, or a named secret: that of one user, which members derive
/// from theirs and the name.
#[derive(Clone)]
pub struct Secret {
    key: hmac::Key,
    user: Option<String>,
}

/// The beginning of a named secret, `coterie-user:NAME:DIGITS`, and of the name in the hello of its client.
pub(super) const USER: &str = "coterie-user:";

/// The length of a proof, in bytes.
const PROOF: usize = 32;

impl Secret {
    /// Returns the secret with these bytes, which should be at least 16.
    pub fn new(bytes: &[u8]) -> Self {
        // The name may contain colons, so the digits are split off from the end.
        let named =
            std::str::from_utf8(bytes).ok().and_then(|text| text.strip_prefix(USER)?.rsplit_once(':'));
        let user = named.filter(|(_, digits)| digits.len() == 2 * PROOF).map(|(user, _)| user.to_owned());
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, bytes), user }
    }

    /// Returns the name in a named secret.
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Returns the text of a user's named secret.
    pub fn named(&self, user: &str) -> String {
        let proof = self.prove("coterie: user", &[user.as_bytes()]);
        let digits: Vec<String> = proof.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{USER}{user}:{}", digits.concat())
    }

    /// Returns the proof that this end knows the secret: a message authentication code over the handshake so
    /// far. `part` names the end, so that a proof cannot be sent back.
    pub(super) fn prove(&self, part: &str, transcript: &[&[u8]]) -> Bytes {
        Bytes::copy_from_slice(hmac::sign(&self.key, &message(part, transcript)).as_ref())
    }

    /// Returns whether the other end's proof is valid. Takes the same time for every proof, so that it
    /// reveals nothing.
    pub(super) fn verify(&self, part: &str, transcript: &[&[u8]], proof: &[u8]) -> bool {
        hmac::verify(&self.key, &message(part, transcript), proof).is_ok()
    }
}

/// Returns the message of a proof: each piece after its length, so that no bytes can be moved from one piece
/// to the next.
fn message(part: &str, transcript: &[&[u8]]) -> Vec<u8> {
    let mut message = Vec::new();
    for piece in std::iter::once(part.as_bytes()).chain(transcript.iter().copied()) {
        message.extend_from_slice(&(piece.len() as u64).to_le_bytes());
        message.extend_from_slice(piece);
    }
    message
}

/// Returns random bytes from the operating system, which are fit for secrets.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| io::Error::other("the system gives no random bytes"))?;
    Ok(bytes)
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_for_its_secret_its_part_and_its_words_alone() {
        let secret = Secret::new(b"a secret of ours, long enough");
        let words: &[&[u8]] = &[b"ab", b"c"];
        let proof = secret.prove("dials", words);
        assert!(secret.verify("dials", words, &proof));
        assert!(!secret.verify("accepts", words, &proof), "a proof cannot be sent back");
        assert!(!secret.verify("dials", &[b"a", b"bc"], &proof), "a border has moved");
        assert!(!secret.verify("dials", words, &proof[..31]));
        assert!(!Secret::new(b"another one").verify("dials", words, &proof));
        assert_eq!(format!("{secret:?}"), "Secret(…)");
    }
}
