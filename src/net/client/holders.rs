//! Ends the leases of dead processes in a `local:` directory.
//!
//! A member that starts gives each lease its full time again, so short-lived members never let one expire. Therefore a
//! client keeps a [locked file](crate::presence) `local.holder.NUMBER.GRACE` in the directory, and the ids of its leases
//! begin with that number. Any client that finds the file unlocked revokes these leases, and then removes the file. The
//! member takes no part, so it may be of any release. A locked or missing file changes nothing about a lease.
//!
//! `GRACE` is in milliseconds. A short grace period is waited out. A long one may outlast the client that finds the
//! file, so its end is the file's modification time: the holder keeps that at the expiry of its leases, and the first
//! finder moves it up. The wall clock thus affects only the leases of the dead.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use coterie_core::base::time::Instant;
use coterie_core::replica::Consistency;
use coterie_core::store::{CommandOutcome, LeaseId, StoreCommand, StoreQuery, StoreRefusal};

use super::calls::ClientInner;
use super::{Client, ClientFailure};
use crate::presence::{self, PresenceFile};
use crate::rpc::random_bytes;
use crate::system::{files, locked, unix_time};

const PREFIX: &str = "local.holder.";
/// The low bits of a lease's id, which count the leases of one file.
const COUNTER_BITS: u32 = 20;
/// This bit puts the ids far above the log indexes, which members use as ids. A double still holds them exactly.
const ID_MARK: LeaseId = 1 << 52;
/// The longest grace period that is waited out.
const SHORT_GRACE: Duration = Duration::from_millis(100);

/// The files that one client keeps locked.
#[derive(Default)]
pub(super) struct HolderLocks {
    files: Vec<PresenceFile>,
    unused_ids: Range<LeaseId>,
    /// The modification time that the files were last given.
    expiry: Option<SystemTime>,
    /// Whether the client has ever finished looking for dead holders.
    has_swept: bool,
}

/// The file of any client.
struct HolderFile {
    path: PathBuf,
    ids: Range<LeaseId>,
    grace: Duration,
}

/// One search for dead holders. Each of its requests has a reference, and the callback runs after the last one.
struct HolderSweep {
    inner: Arc<ClientInner>,
    deadline: Instant,
    done: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Client {
    /// Revokes the leases of dead processes, if this is a client of a `local:` directory. What fails is left for the next
    /// call.
    pub fn free_dead_holders(&self, timeout: Duration, done: impl FnOnce() + Send + 'static) {
        self.inner.free_dead_holders(self.inner.now() + timeout, done);
    }
}

impl ClientInner {
    /// Whether the client should look for dead holders before it asks for a lock.
    pub(super) fn needs_sweep(&self) -> bool {
        self.transport.directory().is_some() && !locked(&self.holder).has_swept
    }

    pub(super) fn free_dead_holders(
        self: &Arc<Self>,
        deadline: Instant,
        done: impl FnOnce() + Send + 'static,
    ) {
        let Some(directory) = self.transport.directory() else { return done() };
        let done = Mutex::new(Some(Box::new(done) as _));
        let sweep = Arc::new(HolderSweep { inner: Arc::clone(self), deadline, done });
        let dead: Vec<HolderFile> = HolderFile::all_in(directory).filter(HolderFile::is_dead).collect();
        if dead.is_empty() {
            return;
        }
        // The list is read after the deaths. A lease that is granted later has no holder who could use it.
        self.query(&StoreQuery::Leases, Consistency::Lease, deadline, move |answer| {
            let Ok(CommandOutcome::Leases(leases)) = answer.map(|answer| answer.reply) else { return };
            for holder in dead {
                Arc::clone(&sweep).free(holder, &leases);
            }
        });
    }

    /// Returns the id for a new lease, or 0 to let the member choose one.
    pub(super) fn new_lease_id(&self) -> LeaseId {
        let Some(directory) = self.transport.directory() else { return 0 };
        let mut holder = locked(&self.holder);
        if holder.unused_ids.is_empty()
            && let Err(error) = holder.add_file(directory, self.settings.grace)
        {
            let directory = directory.display();
            tracing::warn!(
                "this process's locks may outlive it, as no file can be locked in {directory}: {error}"
            );
        }
        holder.unused_ids.next().unwrap_or(0)
    }

    /// Records that a lease is being granted or renewed, if the client has a long grace period.
    pub(super) fn record_expiry(&self, ttl: Duration) {
        if self.transport.directory().is_none() || self.settings.grace.is_some_and(|it| it <= SHORT_GRACE) {
            return;
        }
        let mut holder = locked(&self.holder);
        holder.expiry = holder.expiry.max(wall_time().checked_add(ttl));
        let Some(expiry) = holder.expiry else { return };
        for file in &holder.files {
            // A failure only shortens the grace period.
            let _ = file.set_modified(expiry);
        }
    }
}

impl HolderLocks {
    fn add_file(&mut self, directory: &Path, grace: Option<Duration>) -> io::Result<()> {
        let number = loop {
            let number = u32::from_le_bytes(random_bytes()?);
            if HolderFile::all_in(directory).all(|other| other.ids != ids_of(number)) {
                break number;
            }
        };
        let grace = grace.and_then(|grace| u32::try_from(grace.as_millis()).ok()).unwrap_or(u32::MAX);
        let file = presence::announce(&directory.join(format!("{PREFIX}{number:08x}.{grace}")), "")?;
        // The leases survive a power failure, so the file must, too.
        files::sync_directory(directory)?;
        self.files.push(file);
        self.unused_ids = ids_of(number);
        Ok(())
    }
}

impl HolderFile {
    fn all_in(directory: &Path) -> impl Iterator<Item = Self> {
        fs::read_dir(directory).into_iter().flatten().flatten().filter_map(|entry| Self::at(entry.path()))
    }

    fn at(path: PathBuf) -> Option<Self> {
        let (number, grace) = path.file_name()?.to_str()?.strip_prefix(PREFIX)?.split_once('.')?;
        let ids = ids_of(u32::from_str_radix(number, 16).ok()?);
        let grace = Duration::from_millis(grace.parse::<u32>().ok()?.into());
        Some(Self { path, ids, grace })
    }

    /// An error is no evidence of death.
    fn is_dead(&self) -> bool {
        File::open(&self.path).and_then(|file| files::try_lock_shared(&file)).unwrap_or(false)
    }

    /// Starts a dead holder's grace period, unless that has begun. Returns what is left of it.
    fn grace_left(&self) -> io::Result<Duration> {
        if self.grace <= SHORT_GRACE {
            return Ok(self.grace);
        }
        let file = File::options().read(true).write(true).open(&self.path)?;
        let time = wall_time();
        let left = file.metadata()?.modified()?.duration_since(time).unwrap_or_default();
        if left > self.grace {
            file.set_modified(time + self.grace)?;
        }
        Ok(left.min(self.grace))
    }
}

impl HolderSweep {
    fn free(self: Arc<Self>, holder: HolderFile, all: &[LeaseId]) {
        let leases: Vec<LeaseId> = all.iter().copied().filter(|lease| holder.ids.contains(lease)).collect();
        if leases.is_empty() {
            self.revoke(holder, leases);
        } else if let Some(left) = holder.grace_left().ok().filter(|left| *left <= SHORT_GRACE) {
            Arc::clone(&self.inner).run_later(left, move |_| self.revoke(holder, leases));
        }
    }

    /// Revokes the leases one after another, and then removes the file.
    fn revoke(self: Arc<Self>, holder: HolderFile, mut leases: Vec<LeaseId>) {
        let Some(lease) = leases.pop() else { return drop(files::remove(&holder.path)) };
        Arc::clone(&self.inner).command(&StoreCommand::Revoke { lease }, self.deadline, move |answer| {
            if matches!(answer, Ok(_) | Err(ClientFailure::Refused(StoreRefusal::LeaseNotFound))) {
                self.revoke(holder, leases);
            }
        });
    }
}

impl Drop for HolderSweep {
    fn drop(&mut self) {
        locked(&self.inner.holder).has_swept = true;
        if let Some(done) = locked(&self.done).take() {
            done();
        }
    }
}

fn ids_of(number: u32) -> Range<LeaseId> {
    let first = ID_MARK | (LeaseId::from(number) << COUNTER_BITS);
    first..first + (1 << COUNTER_BITS)
}

fn wall_time() -> SystemTime {
    SystemTime::UNIX_EPOCH + unix_time()
}
