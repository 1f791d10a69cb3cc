//! Connections, with or without TLS, and the frames that are received on them.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::Malformed;
use coterie_core::base::wire::frame::{self, BadFrame, Frame};
use coterie_core::replica::ConnectionEnd;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;

use super::tls::TlsStream;
use super::{Counters, PART, PROGRESS_EVERY, PresentedCertificate, secret_tls};
use crate::system::children::{Descriptor, RawDescriptor};
use crate::system::sockets::{RawSocket, UnixStream, limit_queues, raw_socket, raw_unix_socket};
use crate::system::{ExitWatch, now};

/// A connection to another process.
#[derive(Debug)]
pub enum NetworkStream {
    /// A connection without TLS.
    Plain(TcpStream),
    /// A connection with TLS, on which both ends have presented certificates.
    Tls(Box<TlsStream>),
    /// A connection with TLS, authenticated only by the proofs of the secret.
    SecretTls(Box<TlsStream>),
    /// A connection through the socket of a `local:` directory. It cannot end with a reset, so it has no route, and its
    /// end is no evidence of an exit.
    Unix(UnixStream),
}

impl Descriptor for NetworkStream {
    fn descriptor(&self) -> RawDescriptor {
        self.raw_socket() as RawDescriptor
    }
}

/// A stream of bytes in both directions.
pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// The receiving half of a connection.
pub type Receiving = Box<dyn AsyncRead + Send + Unpin>;
/// The sending half of a connection.
pub type Sending = Box<dyn AsyncWrite + Send + Unpin>;

/// How many seconds sent bytes may stay unacknowledged before TCP drops the connection.
const UNACKNOWLEDGED_SECONDS_MAX: u32 = 5;
/// The maximum number of unsent bytes that the kernel buffers for a connection. The rest wait in this process, where
/// urgent messages can overtake them.
const UNSENT_MAX: u32 = 64 << 10;

/// Sets the socket options of a new connection. They make the kernel send bytes without delay, keep its send
/// queue short, and detect when the other machine is gone.
pub fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    limit_queues(stream, UNACKNOWLEDGED_SECONDS_MAX, UNSENT_MAX);
    Ok(())
}

impl NetworkStream {
    /// Splits the connection into its receiving and its sending half.
    pub fn split(self) -> (Receiving, Sending) {
        match self {
            Self::Plain(stream) => {
                let (receiving, sending) = stream.into_split();
                (Box::new(receiving), Box::new(sending))
            }
            Self::Unix(stream) => {
                let (receiving, sending) = tokio::io::split(stream);
                (Box::new(receiving), Box::new(sending))
            }
            Self::Tls(stream) | Self::SecretTls(stream) => {
                let (receiving, sending) = tokio::io::split(stream);
                (Box::new(receiving), Box::new(sending))
            }
        }
    }

    /// Like [`NetworkStream::split`], but dropping the sending half sends no FIN. So the connection can end with a
    /// reset alone.
    pub(crate) fn split_without_shutdown(self) -> (Receiving, Sending) {
        let Self::Plain(stream) = self else { return self.split() };
        let (receiving, sending) = tokio::io::split(stream);
        (Box::new(receiving), Box::new(sending))
    }

    /// Returns the certificate of the other end; `None` unless both ends have presented one.
    pub fn certificate(&self) -> Option<PresentedCertificate> {
        let Self::Tls(stream) = self else { return None };
        Some(PresentedCertificate::new(stream.get_ref().1.peer_certificates().unwrap_or_default()))
    }

    /// Returns the underlying TCP connection, if there is one.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(stream) => Some(stream),
            Self::Tls(stream) | Self::SecretTls(stream) => Some(stream.get_ref().0),
            Self::Unix(_) => None,
        }
    }

    pub(crate) fn raw_socket(&self) -> RawSocket {
        match self {
            Self::Plain(stream) => raw_socket(stream),
            Self::Tls(stream) | Self::SecretTls(stream) => raw_socket(stream.get_ref().0),
            Self::Unix(stream) => raw_unix_socket(stream),
        }
    }

    pub(super) fn io(&mut self) -> &mut dyn ByteStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) | Self::SecretTls(stream) => stream,
            Self::Unix(stream) => stream,
        }
    }

    /// Returns the channel binding: a value that identifies the TLS session, and that the proofs must cover.
    /// Returns `None` if there is no TLS, or if certificates authenticate the session.
    pub(super) fn binding(&self) -> io::Result<Option<[u8; 32]>> {
        let Self::SecretTls(stream) = self else { return Ok(None) };
        secret_tls::exporter_value(stream).map(Some)
    }

    /// Returns a checksum of the connection's two addresses. Both ends of one TCP connection compute the same value.
    pub(super) fn route(&self) -> Option<u32> {
        let ends = [self.tcp()?.local_addr().ok()?, self.tcp()?.peer_addr().ok()?];
        let mut ends = ends.map(|end| format!("{} {}", end.ip().to_canonical(), end.port()));
        ends.sort();
        Some(crc32c::crc32c(ends.join(" ").as_bytes()))
    }
}

/// Reads frames from a connection.
pub struct FrameReader<R> {
    receiving: R,
    buffer: BytesMut,
    /// The parts of a large frame that have been received so far.
    parts: BytesMut,
    payload_max: usize,
    version: u16,
    /// When [`FrameReader::makes_progress`] last returned true.
    reported: Instant,
}

/// Why no more frames can be read.
#[derive(Debug, thiserror::Error)]
pub enum StreamEnd {
    /// The other end has closed the connection.
    #[error("the connection has ended")]
    Closed,
    /// The network has failed.
    #[error(transparent)]
    Network(#[from] io::Error),
    /// The received bytes are not a valid frame.
    #[error(transparent)]
    Bad(#[from] BadFrame),
    /// A frame is well formed, but its kind or its payload is invalid.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// Nothing was received for too long.
    #[error("nothing was received for too long")]
    Silent,
}

/// The result of a loop that reads frames, which returns only when the connection ends.
pub(crate) type UntilEnd = Result<std::convert::Infallible, StreamEnd>;

impl StreamEnd {
    /// Returns how the connection has ended.
    pub fn kind(&self) -> ConnectionEnd {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match self {
            Self::Closed => ConnectionEnd::Closed,
            // This is how TLS reports a FIN without its own closing message.
            Self::Network(error) if error.kind() == UnexpectedEof => ConnectionEnd::Closed,
            Self::Network(error) if matches!(error.kind(), BrokenPipe | ConnectionReset) => {
                ConnectionEnd::Reset
            }
            _ => ConnectionEnd::Abandoned,
        }
    }

    /// Like [`StreamEnd::kind`], but takes a failure for an orderly close if the other process has exited.
    pub(crate) async fn kind_with(&self, exit: &ExitWatch) -> ConnectionEnd {
        let kind = match self.kind() {
            ConnectionEnd::Closed if exit.has_hidden_reset() => ConnectionEnd::Reset,
            kind => kind,
        };
        if kind != ConnectionEnd::Closed && exit.confirms_exit().await { ConnectionEnd::Closed } else { kind }
    }

    /// Increments the matching error counter if the connection ended because of a bad frame or a silent peer.
    pub fn count(&self, counters: &Counters) {
        match self {
            Self::Bad(_) | Self::Malformed(_) => Counters::count(&counters.bad_frames),
            Self::Silent => Counters::count(&counters.silent),
            Self::Closed | Self::Network(_) => {}
        }
    }
}

/// The size of the read buffer, in bytes.
const READ_MIN: usize = 64 << 10;

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Returns a reader that accepts frames of the agreed `version` with payloads of at most `payload_max`
    /// bytes.
    pub fn new(receiving: R, payload_max: usize, version: u16) -> Self {
        let buffer = BytesMut::with_capacity(READ_MIN);
        let parts = BytesMut::new();
        Self { receiving, buffer, parts, payload_max, version, reported: Instant::ZERO }
    }

    /// Returns the next frame, if it was received completely.
    pub fn take(&mut self) -> Result<Option<Frame>, BadFrame> {
        loop {
            // Check `parts` first: a frame reassembled there was sent before anything that is still in `buffer`.
            // `frame::take` also checks that frame's length against the limit, which bounds the size of `parts`.
            let whole = frame::take(&mut self.parts, self.payload_max)?;
            let taken =
                if whole.is_some() { whole } else { frame::take(&mut self.buffer, self.payload_max)? };
            match taken {
                Some(Frame { version: actual, .. }) if actual != self.version => {
                    return Err(BadFrame::NotAgreed { actual, agreed: self.version });
                }
                Some(Frame { kind: PART, payload, .. }) => self.parts.extend_from_slice(&payload),
                taken => return Ok(taken),
            }
        }
    }

    /// Returns true while a large frame is arriving, but no more than once per [`PROGRESS_EVERY`]. Call this
    /// after [`FrameReader::fill`].
    pub fn makes_progress(&mut self) -> bool {
        let arrived = self.buffer.len() + self.parts.len();
        // Require a minimum number of buffered bytes, because a few bytes do not indicate a large frame.
        let reports = arrived >= READ_MIN / 4 && self.reported + PROGRESS_EVERY <= now();
        if reports {
            self.reported = now();
        }
        reports
    }

    /// Waits up to `silence_max` for more bytes.
    pub async fn fill(&mut self, silence_max: Duration, counters: &Counters) -> Result<(), StreamEnd> {
        // Grow the buffer when it is nearly full; otherwise each read would return only a few bytes. The
        // frames that `take` has returned still share the buffer's memory, so their space cannot be reused.
        if self.buffer.capacity() - self.buffer.len() < READ_MIN / 4 {
            self.buffer.reserve(READ_MIN);
        }
        let read = self.receiving.read_buf(&mut self.buffer);
        let count = tokio::time::timeout(silence_max, read).await.map_err(|_| StreamEnd::Silent)??;
        Counters::add(&counters.bytes_received, count);
        if count == 0 { Err(StreamEnd::Closed) } else { Ok(()) }
    }
}

#[tokio::test]
async fn a_reset_by_a_running_process_is_not_taken_for_an_orderly_close() {
    use crate::system::sockets::reset_on_close;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    for expected in [ConnectionEnd::Closed, ConnectionEnd::Reset] {
        let near = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("it listens");
        let (mut far, _) = listener.accept().await.expect("a connection");
        let exit = ExitWatch::new(&far);
        exit.begin();
        if expected == ConnectionEnd::Reset {
            reset_on_close(raw_socket(&near));
        }
        drop(near);
        let end = StreamEnd::from(far.read_u8().await.expect_err("it has ended"));
        assert_eq!(end.kind_with(&exit).await, expected);
    }
}
