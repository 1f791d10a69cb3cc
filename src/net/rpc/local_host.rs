//! How clients reach the *host* of a `local:` directory: the process that runs its member.
//!
//! The host describes itself in a [locked file](crate::presence). A client in another network namespace cannot reach
//! the host's port, and uses a Unix socket in the directory. Many tools cannot copy a socket, so the host creates it
//! only when such a client has asked for it with a file.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::descriptors::OwnedSocket;
use crate::presence::{self, PresenceFile};
use crate::system::files::{self, IfExists};
use crate::system::sockets::{
    UnixListener, UnixStream, accept_unix, connect_in, listen_in, network_namespace,
};

/// The file by which the Python package marks a `local:` directory.
const PORTS: &str = "local.ports";
const RECORD: &str = "local.host";
const SOCKET: &str = "local.socket";
const SOCKET_REQUEST: &str = "local.socket-request";
/// How often the host looks for a request, and a client for the socket.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The free bytes that a host may need to start: its reserve, and two files of the write-ahead log.
const ROOM_TO_START: u64 = 12 << 20;

/// What the host says about itself.
#[derive(Serialize, Deserialize)]
struct HostRecord {
    pid: u32,
    network_namespace: Option<u64>,
}

/// The host's end. It must be dropped before another process can become the host.
pub(crate) struct DirectoryListener {
    directory: PathBuf,
    listener: Option<OwnedSocket<UnixListener>>,
    _record: PresenceFile,
}

/// Connects to the host through the socket. Returns `None` unless a host runs in another network namespace.
pub(crate) async fn connect_across_containers(directory: &Path) -> io::Result<Option<UnixStream>> {
    while HostRecord::read(directory).is_some_and(|host| host.is_in_other_container()) {
        match connect_in(directory, SOCKET).await {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                files::open_private(&directory.join(SOCKET_REQUEST), IfExists::Keep)?;
                sleep(POLL_INTERVAL).await;
            }
            result => return result.map(Some),
        }
    }
    Ok(None)
}

/// Tells the user who should have answered for a directory, and what to do.
pub(crate) fn describe_silent_host(directory: &Path) -> String {
    let shown = directory.display();
    let Some(host) = HostRecord::read(directory) else {
        return format!(
            "no process has answered for the store in {shown}: {}",
            advice_without_host(directory)
        );
    };
    let container = if host.is_in_other_container() { " of another container" } else { "" };
    format!(
        "process {}{container}, which serves the store in {shown}, has not answered in time: if it is suspended, \
         continue or end it; if it or the disk is busy, raise the timeout",
        host.pid
    )
}

fn advice_without_host(directory: &Path) -> String {
    if let Some(free) = files::free_bytes(directory).filter(|free| *free < ROOM_TO_START) {
        return format!(
            "its disk is full, with {} KiB left; free some space, and the store resumes",
            free >> 10
        );
    }
    "if a process has failed to serve it, the logger coterie.node says why; a job's process never serves it"
        .to_owned()
}

impl HostRecord {
    /// Returns the record of the present host.
    fn read(directory: &Path) -> Option<Self> {
        let file = File::open(directory.join(RECORD)).ok()?;
        if files::try_lock_shared(&file).ok()? {
            return None;
        }
        serde_json::from_str(&io::read_to_string(file).ok()?).ok()
    }

    fn is_in_other_container(&self) -> bool {
        self.network_namespace != network_namespace()
    }
}

impl DirectoryListener {
    /// Announces this process as the host. Returns `None` for a data directory that is not a `local:` one.
    pub(crate) fn open(directory: &Path) -> io::Result<Option<Self>> {
        if !directory.join(PORTS).exists() {
            return Ok(None);
        }
        let directory = files::resolve(directory)?;
        // A killed host leaves its socket behind.
        let _ = files::remove(&directory.join(SOCKET));
        let record = HostRecord { pid: std::process::id(), network_namespace: network_namespace() };
        let record = presence::announce(&directory.join(RECORD), &serde_json::to_string(&record)?)?;
        Ok(Some(Self { directory, listener: None, _record: record }))
    }

    /// Waits for a connection from another container.
    pub(crate) async fn accept(&mut self) -> io::Result<UnixStream> {
        loop {
            // The socket may also be missing because somebody has deleted it.
            let request = self.directory.join(SOCKET_REQUEST);
            if request.exists() {
                if !self.directory.join(SOCKET).exists() {
                    self.listener = Some(OwnedSocket::new(listen_in(&self.directory, SOCKET)?));
                }
                files::remove(&request)?;
            }
            let Some(listener) = &self.listener else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            if let Ok(accepted) = timeout(POLL_INTERVAL, accept_unix(listener)).await {
                return accepted;
            }
        }
    }
}

impl Drop for DirectoryListener {
    fn drop(&mut self) {
        if self.listener.is_some() {
            let _ = files::remove(&self.directory.join(SOCKET));
        }
    }
}
