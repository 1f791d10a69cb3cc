//! The frame parser. Its result does not depend on how the stream is split, and it accepts only intact
//! frames.

use bolero::TypeGenerator;
use bytes::{Bytes, BytesMut};
use coterie_core::base::wire::frame::{self, BadFrame, Frame};
use fuzz::{Edit, bounded, corrupt};

const PAYLOAD_MAX: usize = 200;

#[derive(Clone, Debug, TypeGenerator)]
struct Input {
    #[generator(bolero::produce::<Vec<Part>>().with().len(0usize..5))]
    parts: Vec<Part>,
    #[generator(bolero::produce::<Vec<Edit>>().with().len(0usize..3))]
    edits: Vec<Edit>,
    /// The sizes of the pieces into which the stream is split, minus one.
    #[generator(bolero::produce::<Vec<u8>>().with().len(1usize..8))]
    pieces: Vec<u8>,
}

#[derive(Clone, Debug, TypeGenerator)]
enum Part {
    /// A valid frame.
    Valid(u8, u8, #[generator(bolero::produce::<Vec<u8>>().with().len(0usize..220))] Vec<u8>),
    /// A frame with a valid checksum over random bytes, which begin with the version.
    Checksummed(#[generator(bolero::produce::<Vec<u8>>().with().len(0usize..40))] Vec<u8>),
    /// Random bytes.
    Noise(#[generator(bolero::produce::<Vec<u8>>().with().len(0usize..20))] Vec<u8>),
}

impl Part {
    fn write(&self, stream: &mut Vec<u8>) {
        match self {
            Self::Valid(kind, flags, payload) => {
                frame::write(*kind, *flags, stream, |out| out.extend_from_slice(payload));
            }
            Self::Checksummed(summed) => {
                stream.extend_from_slice(&(summed.len() as u32).to_le_bytes());
                stream.extend_from_slice(&crc32c::crc32c(summed).to_le_bytes());
                stream.extend_from_slice(summed);
            }
            Self::Noise(bytes) => stream.extend_from_slice(bytes),
        }
    }
}

#[test]
fn frames_of_a_stream() {
    bolero::check!().with_type::<Input>().for_each(|input| {
        let mut stream = Vec::new();
        for part in &input.parts {
            part.write(&mut stream);
        }
        corrupt(&mut stream, &input.edits);
        let (frames, end) = bounded(stream.len(), || at_once(&stream));
        assert_eq!(in_pieces(&stream, &input.pieces), (frames.clone(), end));
        let mut written = Vec::new();
        for frame in &frames {
            assert!(frame.payload.len() <= PAYLOAD_MAX);
            let Frame { version, kind, flags, payload } = frame;
            frame::write_in(*version, *kind, *flags, &mut written, |out| out.extend_from_slice(payload));
        }
        assert!(stream.starts_with(&written), "{frames:?}");
    });
}

/// The frames up to the first invalid one, and the error.
type Decoded = (Vec<Frame>, Option<BadFrame>);

fn at_once(stream: &[u8]) -> Decoded {
    let mut rest = Bytes::copy_from_slice(stream);
    let mut frames = Vec::new();
    loop {
        match frame::take_shared(&mut rest, PAYLOAD_MAX) {
            Ok(Some(frame)) => frames.push(frame),
            Ok(None) => return (frames, None),
            Err(bad) => return (frames, Some(bad)),
        }
    }
}

fn in_pieces(stream: &[u8], pieces: &[u8]) -> Decoded {
    let (mut buffer, mut rest, mut frames) = (BytesMut::new(), stream, Vec::new());
    for piece in pieces.iter().cycle() {
        let (now, later) = rest.split_at((1 + usize::from(*piece)).min(rest.len()));
        buffer.extend_from_slice(now);
        rest = later;
        loop {
            match frame::take(&mut buffer, PAYLOAD_MAX) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(bad) => return (frames, Some(bad)),
            }
        }
        if rest.is_empty() {
            break;
        }
    }
    (frames, None)
}
