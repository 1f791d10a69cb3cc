//! Sockets.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::windows::io::AsRawSocket as _;
pub(crate) use std::os::windows::io::BorrowedSocket;
use std::path::Path;
use std::pin::Pin;
use std::ptr::null_mut;
use std::task::{Context, Poll};

use socket2::Socket;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, ToSocketAddrs, lookup_host};
use windows_sys::Win32::Networking::WinSock::{
    IPPROTO_TCP, SIO_TCP_INITIAL_RTO, SOCKET, TCP_INITIAL_RTO_NO_SYN_RETRANSMISSIONS,
    TCP_INITIAL_RTO_PARAMETERS, TCP_MAXRT, WSAEADDRINUSE, WSAEMFILE, WSAENOBUFS, WSAIoctl, setsockopt,
};

use super::children::withhold;
use crate::system::sockets::no_address;

/// The handle of a socket.
pub type RawSocket = std::os::windows::io::RawSocket;

pub(crate) fn raw_socket(stream: &TcpStream) -> RawSocket {
    stream.as_raw_socket()
}

/// `SO_REUSEADDR` would let two servers share the port. Without it, connections in `TIME_WAIT` do not block the port
/// either, as they would with `SO_EXCLUSIVEADDRUSE`.
pub(crate) fn prepare_listener(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    if address.is_ipv6() { socket.set_only_v6(false) } else { Ok(()) }
}

/// A positive argument is capped at 200. A negative one is `SOMAXCONN_HINT`, which allows up to 65,535.
pub(crate) fn backlog_argument(backlog: u16) -> i32 {
    -i32::from(backlog)
}

/// Access is denied to ports that are bound exclusively, and to the ranges that Hyper-V reserves.
pub(crate) fn is_port_taken(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied)
}

/// Connecting fails with one of the last two errors when no local port is left.
pub(crate) fn is_out_of_sockets(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(WSAEMFILE | WSAENOBUFS | WSAEADDRINUSE))
}

pub(crate) async fn connect(name: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut result = Err(no_address());
    for address in lookup_host(name).await? {
        result = connect_to(address).await;
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn connect_to(mut address: SocketAddr) -> io::Result<TcpStream> {
    // Unix takes the unspecified address for this machine, and a member that listens everywhere reports that address.
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            Ipv6Addr::LOCALHOST.into()
        });
    }
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if address.ip().is_loopback() {
        accept_first_refusal(&socket);
    }
    socket.connect(address).await
}

/// Windows repeats a refused SYN for two seconds. This turns the repetition off, as Go and libuv do. It is only for
/// loopback addresses, because a lost SYN is not repeated either.
fn accept_first_refusal(socket: &TcpSocket) {
    let parameters = TCP_INITIAL_RTO_PARAMETERS {
        Rtt: u16::MAX, // `TCP_INITIAL_RTO_UNSPECIFIED_RTT`
        MaxSynRetransmissions: TCP_INITIAL_RTO_NO_SYN_RETRANSMISSIONS as u8,
    };
    let mut returned = 0;
    // SAFETY: the socket is open. The call is synchronous, reads `parameters`, and only writes to `returned`.
    // If it fails, a refusal merely takes longer.
    unsafe {
        WSAIoctl(
            socket.as_raw_socket() as SOCKET,
            SIO_TCP_INITIAL_RTO,
            (&raw const parameters).cast(),
            size_of_val(&parameters) as u32,
            null_mut(),
            0,
            &raw mut returned,
            null_mut(),
            None,
        );
    }
}

/// Windows has no separate limit on unsent bytes.
pub(crate) fn limit_queues(stream: &TcpStream, unacknowledged_seconds: u32, _unsent_bytes: u32) {
    let value = unacknowledged_seconds.to_ne_bytes();
    // SAFETY: the socket is open, and the call only reads `value`.
    unsafe {
        setsockopt(raw_socket(stream) as SOCKET, IPPROTO_TCP, TCP_MAXRT, value.as_ptr(), value.len() as i32)
    };
}

pub(crate) const fn send_before_close(_stream: &TcpStream, _bytes: &[u8]) -> Option<io::Result<usize>> {
    None
}

/// Lets any thread wake an event loop that waits in `select`, which accepts only sockets. No method blocks.
#[derive(Debug)]
pub struct WakeupChannel {
    reader: std::net::TcpStream,
    writer: std::net::TcpStream,
}

impl WakeupChannel {
    /// Opens a channel that is not readable yet.
    pub fn open() -> io::Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let writer = std::net::TcpStream::connect(listener.local_addr()?)?;
        let reader = loop {
            // Any other process may have connected first.
            let (accepted, from) = listener.accept()?;
            if from == writer.local_addr()? {
                break accepted;
            }
        };
        withhold(reader.as_raw_socket() as usize);
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        writer.set_nodelay(true)?;
        Ok(Self { reader, writer })
    }

    /// Returns what the event loop waits for.
    pub fn readable_end(&self) -> RawSocket {
        self.reader.as_raw_socket()
    }

    /// Makes the channel readable.
    pub fn wake(&self) {
        // Ignore a failed write: if the buffer is full, the event loop has already been woken.
        let _ = (&self.writer).write(&[1]);
    }

    /// Consumes the pending wake-ups.
    pub fn clear(&self) {
        let _ = (&self.reader).read(&mut [0; 64]);
    }
}

/// A connection over a Unix socket. There is never one, because tokio has none on Windows.
#[derive(Debug)]
pub enum UnixStream {}

pub(crate) type UnixListener = UnixStream;

pub(crate) const fn raw_unix_socket(stream: &UnixStream) -> RawSocket {
    match *stream {}
}

pub(crate) const fn network_namespace() -> Option<u64> {
    None
}

pub(crate) fn listen_in(_directory: &Path, _name: &str) -> io::Result<UnixListener> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn accept_unix(_listener: &UnixListener) -> impl Future<Output = io::Result<UnixStream>> {
    std::future::pending()
}

pub(crate) fn connect_in(_directory: &Path, _name: &str) -> impl Future<Output = io::Result<UnixStream>> {
    std::future::ready(Err(io::ErrorKind::Unsupported.into()))
}

impl UnixStream {
    pub(crate) fn connect(_path: &str) -> impl Future<Output = io::Result<Self>> {
        let why = "Unix sockets are not supported on Windows; let the backend listen at 127.0.0.1:PORT";
        std::future::ready(Err(io::Error::new(io::ErrorKind::Unsupported, why)))
    }

    pub(crate) const fn try_read(&self, _bytes: &mut [u8]) -> io::Result<usize> {
        match *self {}
    }
}

impl AsyncRead for UnixStream {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match *self {}
    }
}

impl AsyncWrite for UnixStream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        match *self {}
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        match *self {}
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        match *self {}
    }
}
