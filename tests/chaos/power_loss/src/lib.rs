//! Simulates power loss for processes on a real file system.
//!
//! The page cache survives a SIGKILL, so a killed process loses nothing that it has written. When a machine
//! loses power, such writes may be lost. A process that runs under `LD_PRELOAD=libpreload.so` logs how to
//! undo its changes to the files in one directory tree, and which changes it has synced. After the process is
//! killed, `lose-power` undoes some or all of the unsynced changes; a seed decides which. Writes are lost
//! independently, and may be torn at a sector boundary. Changes to directory entries are lost from some point
//! on, because file systems journal them in order.
//!
//! ```text
//!   pwrite ──► Undo { file, offset, old bytes } ──► the file
//!   fdatasync ──► Synced { file, all records before the call }
//!   open(O_CREAT), rename, unlink ──► Created, Renamed or Removed { names } ──► the directory
//!   fsync of a directory ──► Folder { path, all records before the call }
//! ```
//!
//! `PRELOAD_FOLDER` names the directory, and `PRELOAD_LOG` the log. With `PRELOAD_LIES=1`, syncs report
//! success without doing anything: this is a planted bug. The log misses changes through memory mappings or
//! io_uring, and those of child processes that make system calls without the C library.

pub mod log;
pub mod rollback;

mod calls;
