//! Sockets.

use std::fs::{self, File, Permissions};
use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _};
use std::net::SocketAddr;
pub(crate) use std::os::fd::BorrowedFd as BorrowedSocket;
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::io::ioctl_fionbio;
use socket2::Socket;
pub(crate) use tokio::net::UnixListener;
pub use tokio::net::UnixStream;
use tokio::net::{TcpStream, ToSocketAddrs};

/// The number by which the system knows a socket.
pub type RawSocket = RawFd;

pub(crate) fn raw_socket(stream: &TcpStream) -> RawSocket {
    stream.as_raw_fd()
}

/// Sets the options that a listener needs before it is bound.
pub(crate) fn prepare_listener(socket: &Socket, _address: SocketAddr) -> io::Result<()> {
    // With this option, a restarted server need not wait until its old connections have left TIME_WAIT.
    socket.set_reuse_address(true)
}

/// Returns the argument of `listen` that lets `backlog` connections wait.
pub(crate) fn backlog_argument(backlog: u16) -> i32 {
    backlog.into()
}

/// Returns whether binding has failed for a reason that another port may not have.
pub(crate) fn is_port_taken(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
}

/// Returns whether an error means that this process or machine can open no more sockets.
pub(crate) fn is_out_of_sockets(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// Connects to the first address that accepts.
pub(crate) async fn connect(name: impl ToSocketAddrs) -> io::Result<TcpStream> {
    TcpStream::connect(name).await
}

pub(crate) fn raw_unix_socket(stream: &UnixStream) -> RawSocket {
    stream.as_raw_fd()
}

/// Identifies the processes that share this one's loopback ports. Returns `None` if the system does not tell.
pub(crate) fn network_namespace() -> Option<u64> {
    fs::metadata("/proc/self/ns/net").ok().map(|namespace| namespace.ino())
}

/// Listens at a new Unix socket in a private directory. Only this user can connect.
pub(crate) fn listen_in(directory: &Path, name: &str) -> io::Result<UnixListener> {
    let (path, _directory) = socket_path(directory, name)?;
    let listener = UnixListener::bind(&path)?;
    // Some file systems, such as virtiofs, refuse this for a socket. The directory keeps others out anyway.
    let _ = fs::set_permissions(&path, Permissions::from_mode(0o600));
    Ok(listener)
}

pub(crate) async fn accept_unix(listener: &UnixListener) -> io::Result<UnixStream> {
    Ok(listener.accept().await?.0)
}

/// Connects to a Unix socket in a directory.
pub(crate) async fn connect_in(directory: &Path, name: &str) -> io::Result<UnixStream> {
    let (path, _directory) = socket_path(directory, name)?;
    UnixStream::connect(path).await
}

/// Returns a path that fits into the 108 bytes of a socket's address. It is valid while the returned file is open.
fn socket_path(directory: &Path, name: &str) -> io::Result<(PathBuf, Option<File>)> {
    let path = directory.join(name);
    if std::os::unix::net::SocketAddr::from_pathname(&path).is_ok() {
        return Ok((path, None));
    }
    let directory = File::open(directory)?;
    Ok((format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()).into(), Some(directory)))
}

/// Limits how many seconds sent bytes may stay unacknowledged, and how many unsent bytes the kernel buffers. A limit
/// that the system lacks is left out, because the connection also works without it.
#[cfg(target_os = "linux")]
pub(crate) fn limit_queues(stream: &TcpStream, unacknowledged_seconds: u32, unsent_bytes: u32) {
    let socket = socket2::SockRef::from(stream);
    let _ = socket.set_tcp_user_timeout(Some(std::time::Duration::from_secs(unacknowledged_seconds.into())));
    let _ = socket.set_tcp_notsent_lowat(unsent_bytes);
}

/// Sends the last bytes of a connection so that they share a packet with the FIN. Returns `None` if that is not
/// possible now.
#[cfg(target_os = "linux")]
pub(crate) fn send_before_close(stream: &TcpStream, bytes: &[u8]) -> Option<io::Result<usize>> {
    match socket2::SockRef::from(stream).send_with_flags(bytes, libc::MSG_MORE | libc::MSG_NOSIGNAL) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
        sent => Some(sent),
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) const fn limit_queues(_stream: &TcpStream, _unacknowledged_seconds: u32, _unsent_bytes: u32) {}

#[cfg(not(target_os = "linux"))]
pub(crate) const fn send_before_close(_stream: &TcpStream, _bytes: &[u8]) -> Option<io::Result<usize>> {
    None
}

/// Lets any thread wake an event loop that waits in `select`. No method blocks.
#[derive(Debug)]
pub struct WakeupChannel {
    reader: PipeReader,
    writer: PipeWriter,
}

impl WakeupChannel {
    /// Opens a channel that is not readable yet.
    pub fn open() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        ioctl_fionbio(&reader, true)?;
        ioctl_fionbio(&writer, true)?;
        Ok(Self { reader, writer })
    }

    /// Returns what the event loop waits for.
    pub fn readable_end(&self) -> RawSocket {
        self.reader.as_raw_fd()
    }

    /// Makes the channel readable.
    pub fn wake(&self) {
        // Ignore a failed write: if the pipe is full, the event loop has already been woken.
        let _ = (&self.writer).write(&[1]);
    }

    /// Consumes the pending wake-ups.
    pub fn clear(&self) {
        let _ = (&self.reader).read(&mut [0; 64]);
    }
}
