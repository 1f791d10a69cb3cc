//! Bytes on their way from one connection to another, and the time limit of whoever waits for them.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

use super::body::Body;
use crate::base::descriptors::{MarkedDescriptor, OwnedSocket};

/// A connection to a client or a backend.
#[derive(Debug)]
pub(super) enum Stream {
    Plain(OwnedSocket<TcpStream>),
    Secure { _mark: MarkedDescriptor, stream: Box<tokio_rustls::TlsStream<TcpStream>> },
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(&mut **stream).poll_read(context, buffer),
            Self::Secure { stream, .. } => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(&mut **stream).poll_write(context, bytes),
            Self::Secure { stream, .. } => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(_) => Poll::Ready(Ok(())),
            Self::Secure { stream, .. } => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(&mut **stream).poll_shutdown(context),
            Self::Secure { stream, .. } => Pin::new(stream).poll_shutdown(context),
        }
    }
}

impl Stream {
    pub(super) fn plain(stream: TcpStream) -> Self {
        Self::Plain(OwnedSocket::new(stream))
    }

    pub(super) fn secure(stream: impl Into<tokio_rustls::TlsStream<TcpStream>>) -> Self {
        let stream = stream.into();
        Self::Secure { _mark: MarkedDescriptor::of(stream.get_ref().0), stream: Box::new(stream) }
    }

    pub(super) fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Secure { stream, .. } => stream.get_ref().0,
        }
    }

    /// Returns whether an idle connection is still open, and nothing has arrived on it. Otherwise it must not
    /// be used again, because this may have taken a byte from it.
    pub(super) fn is_quiet(&self) -> bool {
        self.tcp().try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}

/// A time limit that is set again with each sign of life. That costs no timer: the timer looks at the limit only when it
/// fires.
#[derive(Debug)]
pub(super) struct Alarm {
    sleep: Pin<Box<Sleep>>,
    until: Instant,
    span: Duration,
}

impl Alarm {
    pub(super) fn new(span: Duration) -> Self {
        let until = Instant::now() + span;
        Self { sleep: Box::pin(tokio::time::sleep_until(until)), until, span }
    }

    pub(super) fn restart(&mut self) {
        self.until = Instant::now() + self.span;
    }

    /// Returns ready when nothing has restarted the alarm for its whole time.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            ready!(self.sleep.as_mut().poll(context));
            if Instant::now() >= self.until {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
            // The alarm was restarted meanwhile. The next round polls the timer again, which registers the
            // waker.
            self.sleep.as_mut().reset(self.until);
        }
    }
}

/// How many bytes are read at once while a long body passes.
const BLOCK: usize = 64 * 1024;

/// Reads what there is into `buffer`, which has room for `room` more bytes.
pub(super) fn poll_fill(
    from: &mut Stream,
    buffer: &mut Vec<u8>,
    room: usize,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    buffer.reserve(room);
    pin!(from.read_buf(buffer)).poll(context)
}

/// Reads what there is, or waits for it until the alarm rings.
pub(super) async fn fill(
    from: &mut Stream,
    buffer: &mut Vec<u8>,
    room: usize,
    alarm: &mut Alarm,
) -> io::Result<usize> {
    poll_fn(|context| match poll_fill(from, buffer, room, context) {
        Poll::Pending => alarm.poll(context).map(Err),
        ready @ Poll::Ready(_) => ready,
    })
    .await
}

/// Which end has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlowError {
    /// The end that sends. It has closed its connection too early, was silent for too long, or has sent nonsense.
    From,
    /// The end that receives.
    To,
}

/// A body on its way, and the bytes of it that wait to be written.
#[derive(Debug)]
pub(super) struct Flow {
    waiting: Vec<u8>,
    written: usize,
    body: Body,
    /// Whether the whole body was written and flushed.
    is_over: bool,
    /// The number of bytes that were written before those that wait now.
    passed: u64,
}

impl Flow {
    /// Returns a flow that first writes `waiting`. `body` is what is still to be read.
    pub(super) fn new(waiting: Vec<u8>, body: Body) -> Self {
        Self { waiting, written: 0, body, is_over: false, passed: 0 }
    }

    /// Returns whether all has been written.
    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }

    /// Returns how many bytes have been written.
    pub(super) fn passed(&self) -> u64 {
        self.passed + self.written as u64
    }

    /// Returns the buffer, for the next use.
    pub(super) fn into_buffer(self) -> Vec<u8> {
        self.waiting
    }

    /// Moves bytes until both ends wait, or the body is over. Bytes behind the body go to `surplus`.
    pub(super) fn poll(
        &mut self,
        from: &mut Stream,
        to: &mut Stream,
        surplus: &mut Vec<u8>,
        alarm: &mut Alarm,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), FlowError>> {
        loop {
            while self.written < self.waiting.len() {
                let bytes = &self.waiting[self.written..];
                match ready!(Pin::new(&mut *to).poll_write(context, bytes)) {
                    Ok(count @ 1..) => self.written += count,
                    _ => return Poll::Ready(Err(FlowError::To)),
                }
            }
            // TLS keeps what the socket has not taken, and only a further write or a flush sends it. The
            // sender may have nothing more to say until the receiver has answered these bytes.
            ready!(Pin::new(&mut *to).poll_flush(context)).map_err(|_| FlowError::To)?;
            if self.body.is_over() {
                self.is_over = true;
                return Poll::Ready(Ok(()));
            }
            self.passed += self.written as u64;
            self.waiting.clear();
            self.written = 0;
            let room = match self.body {
                // Not more than belongs to the body, so that nothing has to be copied back.
                Body::Known(left) => usize::try_from(left).map_or(BLOCK, |left| left.min(BLOCK)),
                _ => BLOCK,
            };
            match ready!(poll_fill(from, &mut self.waiting, room, context)) {
                Ok(0) if matches!(self.body, Body::UntilClose) => self.body = Body::Known(0),
                // A body with a length or chunks that ends early must not pass for a complete one.
                Ok(0) | Err(_) => return Poll::Ready(Err(FlowError::From)),
                Ok(_) => {
                    alarm.restart();
                    let Ok(taken) = self.body.take(&self.waiting) else {
                        return Poll::Ready(Err(FlowError::From));
                    };
                    surplus.extend_from_slice(&self.waiting[taken..]);
                    self.waiting.truncate(taken);
                }
            }
        }
    }
}
