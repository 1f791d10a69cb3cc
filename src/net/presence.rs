//! Files that show whether a process is alive: it keeps them locked, and the system unlocks them when it ends.
//!
//! Unlike a process id, this holds across containers and reboots.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use crate::descriptors::OwnedSocket;
use crate::system::files::{self, IfExists};

/// A file that is locked until the value is dropped. A forked child neither keeps nor releases the lock.
pub(crate) type PresenceFile = OwnedSocket<File>;

/// Creates or replaces a file, which is locked and complete from the moment that it has its name.
pub(crate) fn announce(path: &Path, contents: &str) -> io::Result<PresenceFile> {
    let mut draft = path.as_os_str().to_owned();
    draft.push(".new");
    let draft = Path::new(&draft);
    let mut file = OwnedSocket::new(files::open_private(draft, IfExists::Truncate)?);
    let mut publish = || {
        if !files::try_lock(&file)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        file.write_all(contents.as_bytes())?;
        files::rename(draft, path)
    };
    publish().inspect_err(|_| _ = files::remove(draft))?;
    Ok(file)
}
