//! Buffers a request's body before it is sent to a backend.

use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use super::idle::with_descriptor;
use super::stream::LARGE;
use crate::descriptors::OwnedSocket;
use crate::system::files::{FileExt as _, create_anonymous};

/// A buffer that starts in memory and moves to an anonymous file once it exceeds [`LARGE`] bytes.
#[derive(Debug, Default)]
pub(super) struct Spool {
    memory: Vec<u8>,
    file: Option<OwnedSocket<File>>,
    pub(super) length: u64,
}

impl Spool {
    /// Returns the buffered bytes, or `None` if they have been moved to a file.
    pub(super) fn in_memory(&self) -> Option<&[u8]> {
        self.file.is_none().then_some(&self.memory)
    }

    /// Appends bytes. As in nginx, the write blocks the proxy's thread, but usually only touches the page cache.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let offset = self.length;
        self.length += bytes.len() as u64;
        if self.file.is_none() && self.length > LARGE as u64 {
            let file = self.file.insert(OwnedSocket::new(temporary_file()?));
            file.write_all_at(&std::mem::take(&mut self.memory), 0)?;
        }
        match &self.file {
            Some(file) => file.write_all_at(bytes, offset),
            None => self.memory.write_all(bytes),
        }
    }

    /// Fills `block` with the next bytes of the file. `left` is the number of bytes that have not been read yet.
    pub(super) fn read(&self, left: u64, block: &mut Vec<u8>) -> io::Result<usize> {
        block.resize(left.min(LARGE as u64) as usize, 0);
        self.file.as_ref().ok_or(io::ErrorKind::NotFound)?.read_exact_at(block, self.length - left)?;
        Ok(block.len())
    }
}

fn temporary_file() -> io::Result<File> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    loop {
        let name = format!("coterie-body-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        match with_descriptor(|| create_anonymous(&path)) {
            Ok(file) => return Ok(file),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }
}
