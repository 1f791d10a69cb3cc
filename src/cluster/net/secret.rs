//! Secrets, and the proof that an end knows it without sending it.

use ring::hmac;
use std::fmt;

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
pub(super) const PROOF: usize = 32;

impl Secret {
    /// Returns the secret with these bytes, which should be at least 16.
    pub fn new(bytes: &[u8]) -> Self {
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
        let digits = self.prove("coterie: user", &[user.as_bytes()]).map(|byte| format!("{byte:02x}"));
        format!("{USER}{user}:{}", digits.concat())
    }

    /// Returns the proof that this end knows the secret: a message authentication code over the handshake so
    /// far. `part` names the end, so that a proof cannot be sent back.
    pub(super) fn prove(&self, part: &str, transcript: &[&[u8]]) -> [u8; PROOF] {
        let mut context = hmac::Context::with_key(&self.key);
        update(part, transcript, |bytes| context.update(bytes));
        let mut proof = [0; PROOF];
        proof.copy_from_slice(context.sign().as_ref());
        proof
    }

    /// Returns whether the other end's proof is valid. Takes the same time for every proof, so that it
    /// reveals nothing.
    pub(super) fn verify(&self, part: &str, transcript: &[&[u8]], proof: &[u8]) -> bool {
        let mut said = Vec::new();
        update(part, transcript, |bytes| said.extend_from_slice(bytes));
        hmac::verify(&self.key, &said, proof).is_ok()
    }
}

/// Passes the parts of the message to `take`, each after its length, so that no bytes can be moved from one
/// part to the next.
fn update(part: &str, transcript: &[&[u8]], mut take: impl FnMut(&[u8])) {
    for piece in std::iter::once(part.as_bytes()).chain(transcript.iter().copied()) {
        take(&(piece.len() as u64).to_le_bytes());
        take(piece);
    }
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
