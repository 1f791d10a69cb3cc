//! Shared secrets, and proofs that let one end show that it knows a secret without sending it.
//!
//! Per-user secrets (*named secrets*) are derived from the cluster's secret instead of being kept in the
//! store. A client can therefore authenticate even without a quorum. `coterie doctor` relies on this.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fmt, fs, io};

use bytes::Bytes;
use data_encoding::HEXLOWER;
use encoding_rs::UTF_8;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use super::{ConnectionParty, CredentialError};
use crate::system::locked;

/// Either the cluster's secret, which its members and clients share, or one user's named secret. Members
/// derive a named secret from the cluster's secret and the user's name.
#[derive(Clone)]
pub struct Secret {
    key: hmac::Key,
    user: Option<String>,
    /// Further secrets that are accepted while the cluster's secret is being rotated.
    others: Vec<Self>,
    /// The path of the secret file, and the last valid secret that it held. The file is reread for each connection.
    file: Option<Arc<(PathBuf, Mutex<Self>)>>,
}

/// The marker that precedes each additional secret in a file. A line break alone cannot separate secrets,
/// because a secret may span several lines.
const ALSO: &[u8] = b"\nalso-accept:";

/// The prefix of a per-user secret, which has the form `coterie-user:NAME:DIGITS`. A client with such a
/// secret also adds this prefix to the name in its `Hello` message.
pub(super) const USER: &str = "coterie-user:";

/// The length of a proof, in bytes.
const PROOF: usize = 32;

impl Secret {
    /// Creates a secret from `bytes`, which should be at least 16 bytes long.
    pub fn new(bytes: &[u8]) -> Self {
        // The user name may contain colons, so split at the last colon.
        let named =
            std::str::from_utf8(bytes).ok().and_then(|text| text.strip_prefix(USER)?.rsplit_once(':'));
        let user = named.filter(|(_, digits)| digits.len() == 2 * PROOF).map(|(user, _)| user.to_owned());
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, bytes), user, others: Vec::new(), file: None }
    }

    /// The minimum length of a secret, in bytes.
    pub const BYTES_MIN: usize = 16;

    /// Reads a file that contains a secret, optionally followed by `also-accept: SECRET` lines.
    pub fn from_file(path: &Path) -> Result<Self, CredentialError> {
        let secret = Self::read(path)?;
        // Keep the path for reloading only if it is a regular file, because a pipe can be read only once.
        // Make it absolute, because the working directory may change.
        let path = std::path::absolute(path).ok().filter(|path| path.is_file());
        Ok(Self { file: path.map(|path| Arc::new((path, Mutex::new(secret.clone())))), ..secret })
    }

    /// Reads the secret's file again, if it has one. After an error the earlier secret stays in use.
    pub fn reload(&self, party: ConnectionParty) -> Result<(), CredentialError> {
        let Some((path, latest)) = self.file.as_deref() else { return Ok(()) };
        let secret = Self::read(path)?;
        // A member must not use a per-user secret, because that user could then act as a member.
        if party == ConnectionParty::Peer && secret.user.is_some() {
            let why = "has a named secret; members need the cluster's own";
            return Err(CredentialError::new(format!("{} {why}", path.display())));
        }
        *locked(latest) = secret;
        Ok(())
    }

    /// Returns the most recently read secret, followed by the `also-accept` secrets.
    pub fn accepted(&self) -> Vec<Self> {
        let latest = self.file.as_ref().map(|file| locked(&file.1).clone());
        let mut first = latest.unwrap_or_else(|| self.clone());
        let others = std::mem::take(&mut first.others);
        std::iter::once(first).chain(others).collect()
    }

    fn read(path: &Path) -> Result<Self, CredentialError> {
        let file_error = |why: &dyn fmt::Display| CredentialError::new(format!("{}: {why}", path.display()));
        let contents = fs::read(path).map_err(|error| file_error(&error))?;
        // A secret is the bytes of its file, even with a byte-order mark, as from PowerShell's `>`. Such a file also
        // stands for its text, so that it matches a copy without the mark.
        let (text, _, is_binary) = UTF_8.decode(&contents);
        let is_marked = !is_binary && text.as_bytes() != contents;
        let of_text = if is_marked { Self::parse(text.as_bytes()).ok() } else { None };
        match of_text {
            // Members derive a named secret, so only its text can match.
            Some(named) if named.user.is_some() => Ok(named),
            of_text => {
                let mut secret = Self::parse(&contents).map_err(|why| file_error(&why))?;
                secret.others.extend(of_text.iter().flat_map(Self::accepted));
                Ok(secret)
            }
        }
    }

    fn parse(contents: &[u8]) -> Result<Self, String> {
        let ensure = |holds: bool, why: &str| if holds { Ok(()) } else { Err(why.to_owned()) };
        let has_first = !contents.trim_ascii_start().starts_with(&ALSO[1..]);
        ensure(has_first, "the secret to use must come before `also-accept:`")?;
        // Reject a mistyped `also-accept:` line, which would otherwise become part of the secret and lock everybody
        // out.
        let is_mistyped = |line: &[u8]| {
            let letters = line.iter().filter(|byte| byte.is_ascii_alphabetic()).map(u8::to_ascii_lowercase);
            letters.take(6).eq(*b"alsoac") && !line.starts_with(&ALSO[1..])
        };
        let has_typo = contents.split(|byte| *byte == b'\n').skip(1).any(is_mistyped);
        ensure(!has_typo, "a line with a further secret must begin with exactly `also-accept:`")?;
        let mut rest = Some(contents);
        let mut secrets = Vec::new();
        while let Some(text) = rest {
            let end = text.windows(ALSO.len()).position(|window| window == ALSO);
            // Trim whitespace, because editors and `echo` add a trailing newline.
            let bytes = text[..end.unwrap_or(text.len())].trim_ascii();
            if bytes.len() < Self::BYTES_MIN {
                return Err(format!("a secret must have at least {} bytes", Self::BYTES_MIN));
            }
            secrets.push(Self::new(bytes));
            rest = end.map(|end| &text[end + ALSO.len()..]);
        }
        let first = secrets.remove(0);
        let is_uniform = secrets.iter().all(|other| other.user == first.user);
        ensure(is_uniform, "its secrets must all be the cluster's own, or all be named secrets of one user")?;
        Ok(Self { others: secrets, ..first })
    }

    /// Returns the user name if this is a per-user secret.
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Derives the per-user secret for `user`, and returns it as text.
    pub fn named(&self, user: &str) -> String {
        format!("{USER}{user}:{}", hexadecimal(&self.prove("coterie: user", &[user.as_bytes()])))
    }

    /// Returns the proof that this end knows the secret: a message authentication code over the handshake so far.
    /// `part` says which end gives the proof, so that an attacker cannot reflect a proof back to its sender.
    pub(super) fn prove(&self, part: &str, transcript: &[&[u8]]) -> Bytes {
        Bytes::copy_from_slice(hmac::sign(&self.key, &message(part, transcript)).as_ref())
    }

    /// Returns whether the other end's proof is valid. The check runs in constant time, so its timing reveals
    /// nothing to an attacker.
    pub(super) fn verify(&self, part: &str, transcript: &[&[u8]], proof: &[u8]) -> bool {
        hmac::verify(&self.key, &message(part, transcript), proof).is_ok()
    }
}

/// Returns the message that a proof authenticates. Each piece is prefixed with its length, so that no bytes can be
/// moved from one piece to the next.
fn message(part: &str, transcript: &[&[u8]]) -> Vec<u8> {
    let mut message = Vec::new();
    for piece in std::iter::once(part.as_bytes()).chain(transcript.iter().copied()) {
        message.extend_from_slice(&(piece.len() as u64).to_le_bytes());
        message.extend_from_slice(piece);
    }
    message
}

pub(crate) fn hexadecimal(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Returns cryptographically secure random bytes from the operating system.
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
