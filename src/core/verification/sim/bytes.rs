//! A [`Medium`] that works with bytes. It sends messages in real frames and stores records in the real
//! write-ahead log. Both are exposed to the kinds of damage that networks and disks cause.

mod journal;

use bytes::Bytes as Buffer;
pub use journal::ByteJournal;

use super::medium::{Damage, Medium};
use crate::base::protocol::Protocol;
use crate::base::random::{mix, scale};
use crate::base::wire::{Decode, Encode, frame};
use crate::verification::check::Violation;

/// Frames and log segments, for protocols whose messages and records can be encoded.
///
/// A message is encoded when it is sent and decoded when it arrives. Accepting a damaged frame is a
/// violation, and so is refusing an undamaged frame.
#[derive(Clone, Copy, Debug, Default)]
pub struct ByteMedium;

/// An encoded message in flight.
#[derive(Clone, Debug)]
pub struct SentFrame {
    bytes: Buffer,
    /// Whether the bytes differ from those that were sent.
    damaged: bool,
}

/// The largest payload that a receiver accepts, in bytes.
const PAYLOAD_MAX: usize = 64 << 20;
/// The maximum number of bits that flip in a frame. CRC32C is certain to detect up to three flipped bits in
/// frames below 256 MiB (Koopman, "32-bit cyclic redundancy codes for Internet applications", DSN 2002).
const FLIPS_MAX: u64 = 3;

impl<P: Protocol<Message: Encode + Decode, Record: Encode + Decode>> Medium<P> for ByteMedium {
    type Parcel = SentFrame;
    type Journal = ByteJournal<P::Record>;

    fn journal(word: u64) -> Self::Journal {
        ByteJournal::new(word)
    }

    fn pack(message: P::Message) -> SentFrame {
        // Enough capacity for most messages.
        let mut out = Vec::with_capacity(128);
        frame::write(0, 0, &mut out, |payload| message.encode(payload));
        SentFrame { bytes: out.into(), damaged: false }
    }

    fn open(parcel: SentFrame) -> Result<P::Message, Damage> {
        let SentFrame { mut bytes, damaged } = parcel;
        let read = match frame::take_shared(&mut bytes, PAYLOAD_MAX) {
            Ok(Some(frame)) => frame.decode().map_err(|malformed| malformed.to_string()),
            // A flipped bit has increased the length field. A real receiver would wait for more bytes, but
            // here each frame arrives whole, so this is an error.
            Ok(None) => Err("the frame claims to be longer than its bytes".to_owned()),
            Err(bad) => Err(bad.to_string()),
        };
        // The simulator knows whether it damaged the frame, so it can check that damaged frames are refused and that
        // intact frames are accepted.
        match (damaged, read) {
            (false, Ok(message)) => Ok(message),
            (true, Err(words)) => Err(Damage::Noticed(words)),
            (false, Err(words)) => Err(Violation::new("valid frames are accepted", words).into()),
            (true, Ok(message)) => {
                let detail = format!("a damaged frame was accepted as {message:?}");
                Err(Violation::new("damaged frames are refused", detail).into())
            }
        }
    }

    fn size(parcel: &SentFrame) -> usize {
        parcel.bytes.len()
    }

    fn damage(parcel: SentFrame, word: u64) -> Option<SentFrame> {
        let mut bytes = parcel.bytes.to_vec();
        let flips = 1 + scale(word, FLIPS_MAX);
        for flip in 1..=flips {
            let bit = scale(mix(word ^ flip), bytes.len() as u64 * 8);
            bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
        }
        // Two flips of the same bit cancel out.
        let damaged = parcel.damaged || bytes != parcel.bytes;
        Some(SentFrame { bytes: bytes.into(), damaged })
    }
}
