//! The memory that a computation may use.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use super::run::{ComputeError, Result, with_unit};

/// Counts the bytes that a computation has reserved, and enforces its memory limit.
#[derive(Debug, Default)]
pub(super) struct ComputeBudget {
    limit: usize,
    used: AtomicUsize,
    pub(super) peak: AtomicUsize,
}

impl ComputeBudget {
    pub(super) fn new(limit: Option<usize>) -> Arc<Self> {
        Arc::new(Self { limit: limit.unwrap_or(usize::MAX), ..Self::default() })
    }

    pub(super) fn left(&self) -> usize {
        self.limit.saturating_sub(self.used.load(Ordering::Relaxed))
    }

    /// Returns the limit, or the machine's memory if that is less.
    pub(super) fn total(&self) -> usize {
        self.limit.min(machine_memory())
    }

    /// Returns how many bytes of [`Self::total`] are still free.
    pub(super) fn left_in_machine(&self) -> usize {
        self.total().saturating_sub(self.used.load(Ordering::Relaxed))
    }

    /// Returns how many bytes are available for caching chunks for later readers.
    pub(super) fn room_for_chunks(&self) -> usize {
        (self.left_in_machine() / 2).min(machine_memory() / 8)
    }

    /// Reserves memory until the returned value is dropped; fails if the limit does not allow it.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize, what: &str) -> Result<Reserved> {
        // The limit check and the `fetch_add` need not be atomic together, because only the thread that runs
        // the `Solver` reserves memory.
        if bytes > self.left() {
            let [needed, left, limit] = [bytes, self.left(), self.limit].map(with_unit);
            return Err(ComputeError::OutOfMemory(format!(
                "{what} needs {needed}, but only {left} of the memory limit of {limit} are left"
            )));
        }
        let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.peak.fetch_max(used, Ordering::Relaxed);
        Ok(Reserved(bytes, Arc::clone(self)))
    }
}

/// Returns the size of the machine's memory, or the limit of this process's container.
pub(super) fn machine_memory() -> usize {
    static BYTES: LazyLock<usize> = LazyLock::new(|| {
        // SAFETY: the call only returns a number.
        let pages = usize::try_from(unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) });
        let physical = pages.map_or(usize::MAX, |pages| pages * rustix::param::page_size());
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        cgroup_limit(&groups, Path::new("/sys/fs/cgroup")).map_or(physical, |limit| limit.min(physical))
    });
    *BYTES
}

/// Returns the lowest memory limit among the control groups listed in `/proc/self/cgroup` and their
/// ancestors. Supports cgroup v1 and v2.
fn cgroup_limit(groups: &str, root: &Path) -> Option<usize> {
    let files = groups.lines().filter_map(|line| match line.splitn(3, ':').collect::<Vec<_>>()[..] {
        [_, "", group] => Some((root.to_owned(), group, "memory.max")),
        [_, "memory", group] => Some((root.join("memory"), group, "memory.limit_in_bytes")),
        _ => None,
    });
    let files = files.flat_map(|(root, group, name)| {
        Path::new(group.trim_start_matches('/')).ancestors().map(move |group| root.join(group).join(name))
    });
    files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

/// A number of bytes that count against a budget until this value is dropped.
#[derive(Debug)]
pub(super) struct Reserved(usize, Arc<ComputeBudget>);

impl Drop for Reserved {
    fn drop(&mut self) {
        self.1.used.fetch_sub(self.0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_limit_of_a_control_group_and_its_ancestors_counts() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            ("pod/memory.max", "2000\n"),
            ("pod/app/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "700\n"),
        ];
        for (file, limit) in files {
            fs::create_dir_all(root.path().join(file).parent().unwrap()).unwrap();
            fs::write(root.path().join(file), limit).unwrap();
        }
        assert_eq!(cgroup_limit("0::/pod/app\n", root.path()), Some(2000));
        assert_eq!(cgroup_limit("5:cpu:/a\n4:memory:/docker/1\n", root.path()), Some(700));
        assert_eq!(cgroup_limit("0::/other\n", root.path()), None);
    }
}
