//! The end of a body, found without a copy.

/// What is left of a body.
#[derive(Clone, Debug)]
pub enum Body {
    /// This number of bytes.
    Known(u64),
    /// Chunks, each with its length.
    Chunked(Chunks),
    /// All bytes until the sender closes the connection.
    UntilClose,
}

/// The state of the parser of a chunked body.
#[derive(Clone, Debug)]
pub struct Chunks {
    state: ChunkState,
    /// What is left of the current chunk.
    left: u64,
    /// The number of bytes since the last data that belong to no chunk.
    between: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChunkState {
    /// The length of a chunk. The flag says whether there was a digit.
    Length(bool),
    /// Whatever follows a length. Nobody uses it, but it is allowed.
    Extension,
    LengthEnd,
    Data,
    DataReturn,
    DataEnd,
    /// The start of a line behind the last chunk.
    Trailer,
    TrailerLine,
    TrailerEnd,
    LastEnd,
    Over,
}

/// Maximum number of bytes between two chunks, and behind the last one.
const BETWEEN_MAX: usize = 16 * 1024;

/// The body is not what its head has announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MalformedBody;

impl Body {
    /// Returns a chunked body at its start.
    pub fn chunked() -> Self {
        Self::Chunked(Chunks { state: ChunkState::Length(false), left: 0, between: 0 })
    }

    /// Returns whether all bytes of the body have been taken.
    pub fn is_over(&self) -> bool {
        match self {
            Self::Known(left) => *left == 0,
            Self::Chunked(chunks) => chunks.state == ChunkState::Over,
            Self::UntilClose => false,
        }
    }

    /// Takes the bytes at the start of `bytes` that belong to the body, and returns their number.
    pub fn take(&mut self, bytes: &[u8]) -> Result<usize, MalformedBody> {
        match self {
            Self::Known(left) => {
                let taken = usize::try_from(*left).map_or(bytes.len(), |left| left.min(bytes.len()));
                *left -= taken as u64;
                Ok(taken)
            }
            Self::Chunked(chunks) => chunks.take(bytes),
            Self::UntilClose => Ok(bytes.len()),
        }
    }
}

impl Chunks {
    fn take(&mut self, bytes: &[u8]) -> Result<usize, MalformedBody> {
        let mut at = 0;
        while at < bytes.len() && self.state != ChunkState::Over {
            // Data is skipped as a whole; only the bytes between chunks are examined.
            if self.state == ChunkState::Data {
                let skipped =
                    usize::try_from(self.left).map_or(bytes.len() - at, |left| left.min(bytes.len() - at));
                self.left -= skipped as u64;
                at += skipped;
                if self.left == 0 {
                    (self.state, self.between) = (ChunkState::DataReturn, 0);
                }
                continue;
            }
            self.state = self.step(bytes[at])?;
            self.between += 1;
            // Extensions and trailers have no length of their own, and could go on for ever.
            if self.between > BETWEEN_MAX {
                return Err(MalformedBody);
            }
            at += 1;
        }
        Ok(at)
    }

    fn step(&mut self, byte: u8) -> Result<ChunkState, MalformedBody> {
        Ok(match (self.state, byte) {
            (ChunkState::Length(_), b'0'..=b'9' | b'a'..=b'f' | b'A'..=b'F') => {
                // One more digit would reach 2^63, which a backend may read as a negative or a shorter
                // length.
                if self.left >> 59 != 0 {
                    return Err(MalformedBody);
                }
                let digit = (byte as char).to_digit(16).unwrap_or_default();
                self.left = self.left << 4 | u64::from(digit);
                ChunkState::Length(true)
            }
            (ChunkState::Length(true), b';' | b' ' | b'\t') => ChunkState::Extension,
            (ChunkState::Length(true) | ChunkState::Extension, b'\r') => ChunkState::LengthEnd,
            (ChunkState::LengthEnd, b'\n') if self.left == 0 => ChunkState::Trailer,
            (ChunkState::LengthEnd, b'\n') => ChunkState::Data,
            (ChunkState::DataReturn, b'\r') => ChunkState::DataEnd,
            (ChunkState::DataEnd, b'\n') => ChunkState::Length(false),
            (ChunkState::Trailer, b'\r') => ChunkState::LastEnd,
            (ChunkState::TrailerLine, b'\r') => ChunkState::TrailerEnd,
            (ChunkState::TrailerEnd, b'\n') => ChunkState::Trailer,
            (ChunkState::LastEnd, b'\n') => ChunkState::Over,
            // A bare line feed is refused everywhere: a backend might take it for the end of the line, and
            // then find another end of the body.
            (ChunkState::Extension, byte) if byte != b'\n' => ChunkState::Extension,
            (ChunkState::Trailer | ChunkState::TrailerLine, byte) if byte != b'\n' => ChunkState::TrailerLine,
            _ => return Err(MalformedBody),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WHOLE: &[u8] = b"4\r\nWiki\r\n6;a=b\r\npedia \r\nE \r\nin \r\n\r\nchunks.\r\n0\r\nSum: 7\r\n\r\n";

    #[test]
    fn a_chunked_body_ends_at_the_same_byte_however_it_is_cut() {
        let mut bytes = WHOLE.to_vec();
        bytes.extend_from_slice(b"GET / HTTP/1.1\r\n");
        for first in 0..bytes.len() {
            let mut body = Body::chunked();
            let one = body.take(&bytes[..first]).unwrap();
            let other = body.take(&bytes[first..]).unwrap();
            assert_eq!((one + other, body.is_over()), (WHOLE.len(), true), "cut at {first}");
        }
        let mut body = Body::chunked();
        assert!(WHOLE.iter().all(|&byte| !body.is_over() && body.take(&[byte]) == Ok(1)) && body.is_over());
    }

    #[test]
    fn malformed_chunks_are_refused() {
        for bytes in [
            &b"\r\n"[..],
            b"4\nWiki\r\n",
            b"4\r\nWikis\r\n",
            b"4\r\nWiki\n",
            b"0x4\r\nWiki",
            b"-1\r\n",
            b"ffffffffffffffffff\r\n",
            b"0\r\nSum: 7\n\r\n",
            b" 4\r\n",
        ] {
            assert_eq!(Body::chunked().take(bytes), Err(MalformedBody), "{}", String::from_utf8_lossy(bytes));
        }
        let endless = format!("4;{}", "a".repeat(2 * BETWEEN_MAX));
        assert_eq!(Body::chunked().take(endless.as_bytes()), Err(MalformedBody));
    }
}
