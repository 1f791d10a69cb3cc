//! Sockets: listening, connecting and closing.

use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs as _};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};

use super::native::sockets as native;
pub use super::native::sockets::{RawSocket, UnixStream, WakeupChannel};
pub(crate) use super::native::sockets::{
    UnixListener, accept_unix, connect, connect_in, is_out_of_sockets, is_port_taken, limit_queues,
    listen_in, network_namespace, raw_socket, raw_unix_socket, send_before_close,
};

/// Returns a socket that is ready for [`listen`]. An IPv6 socket also accepts IPv4.
pub(crate) fn listening_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    native::prepare_listener(&socket, address)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Binds a socket, and lets `backlog` connections wait to be accepted.
pub(crate) fn listen(socket: Socket, address: SocketAddr, backlog: u16) -> io::Result<TcpListener> {
    socket.bind(&address.into())?;
    socket.listen(native::backlog_argument(backlog))?;
    Ok(socket.into())
}

/// Returns a non-blocking listener at the first usable address of `host:port`.
pub(crate) fn listen_at(name: &str, backlog: u16) -> io::Result<TcpListener> {
    let mut result = Err(no_address());
    for address in name.to_socket_addrs()? {
        result = listening_socket(address).and_then(|socket| listen(socket, address, backlog));
        if result.is_ok() {
            break;
        }
    }
    result
}

pub(super) fn no_address() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "the name has no address")
}

/// Makes a connection end with a TCP reset when it is closed. The socket must be open.
pub(crate) fn reset_on_close(socket: RawSocket) {
    // SAFETY: the caller keeps the socket open during the call.
    let socket = unsafe { native::BorrowedSocket::borrow_raw(socket) };
    // Ignore errors: the connection then closes normally, without a reset.
    let _ = SockRef::from(&socket).set_linger(Some(Duration::ZERO));
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn a_port_has_one_listener_and_is_free_as_soon_as_that_has_closed() {
        let listener = listen_at("127.0.0.1:0", 128).expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        assert!(is_port_taken(&listen_at(&address, 128).expect_err("in use")));
        let listener = tokio::net::TcpListener::from_std(listener).expect("registered");
        let mut near = connect(&address).await.expect("it listens");
        // The listening end closes first, so its port stays in TIME_WAIT.
        drop(listener.accept().await.expect("a connection"));
        assert_eq!(near.read(&mut [0]).await.expect("closed in order"), 0);
        drop(near);
        drop(listener);
        assert_eq!(connect(&address).await.expect_err("closed").kind(), io::ErrorKind::ConnectionRefused);
        listen_at(&address, 128).expect("free again");
    }
}
