//! This process: its host, its descriptors, its memory and its main thread.

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Returns the name of the host; empty if it is unknown.
pub(crate) fn host_name() -> Vec<u8> {
    let mut name = [0_u8; 256];
    // SAFETY: the call writes at most `name.len()` bytes to `name`.
    unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) };
    name.into_iter().take_while(|byte| *byte != 0).collect()
}

/// Returns how many descriptors the process may have; `None` if there is no limit.
pub(crate) fn descriptor_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises the soft limit on descriptors to `wanted`, as far as the system allows.
pub(crate) fn raise_descriptor_limit(wanted: u64) {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = wanted.min(maximum.unwrap_or(u64::MAX));
    if current.is_some_and(|current| wanted > current) {
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    }
}

/// Returns how many descriptors count towards the limit.
pub(crate) fn open_descriptors() -> Option<u64> {
    match std::fs::read_dir("/dev/fd") {
        Ok(open) => Some(open.count() as u64),
        // Listing `/dev/fd` takes a descriptor too. `EMFILE` means none is left, so the count equals the limit.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => descriptor_limit(),
        Err(_) => None,
    }
}

/// Returns the resident memory of the process.
#[cfg(not(target_os = "macos"))]
pub fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

/// Returns the resident memory of the process.
#[cfg(target_os = "macos")]
pub fn resident_bytes() -> Option<u64> {
    let mut info = std::mem::MaybeUninit::<libc::proc_taskinfo>::uninit();
    let size = size_of::<libc::proc_taskinfo>() as libc::c_int;
    // SAFETY: the call writes at most `size` bytes to `info`, which is read only if it has written all of them.
    unsafe {
        let written =
            libc::proc_pidinfo(libc::getpid(), libc::PROC_PIDTASKINFO, 0, info.as_mut_ptr().cast(), size);
        (written == size).then(|| info.assume_init().pti_resident_size)
    }
}

/// Releases free memory to the operating system. On its own, glibc releases only the top of its heap, which
/// is nearly always in use.
pub(crate) fn trim_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: the call affects only memory that is already free.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Returns false if this is certainly not the main thread of the process.
pub fn may_be_main_thread() -> bool {
    cfg_select! {
        target_os = "linux" => rustix::thread::gettid() == rustix::process::getpid(),
        // SAFETY: the call takes no arguments and cannot fail.
        _ => unsafe { libc::pthread_main_np() != 0 },
    }
}
