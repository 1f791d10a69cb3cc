//! The platform-specific code of the bindings.

use std::ffi::{CStr, c_void};
use std::path::Path;
use std::ptr::NonNull;

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc;

/// Applies the second rule of `interpreter` to this thread, for the rest of its life. Other C libraries than glibc need
/// nothing, because they end a thread without unwinding its stack.
#[inline]
pub(super) fn protect_thread() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::protect_thread();
}

/// Registers functions that run at each fork, whichever code makes it.
#[cfg(unix)]
pub(super) fn at_fork(before: extern "C" fn(), in_parent: extern "C" fn(), in_child: extern "C" fn()) {
    // SAFETY: the functions stay valid, because Python never unloads an extension module.
    unsafe { libc::pthread_atfork(Some(before), Some(in_parent), Some(in_child)) };
}

/// Does nothing, because no process forks on Windows.
#[cfg(windows)]
pub(super) const fn at_fork(_: extern "C" fn(), _: extern "C" fn(), _: extern "C" fn()) {}

/// Returns the address of a function of the running interpreter, if it exports one of that name.
#[cfg(unix)]
pub(super) fn python_function(name: &CStr) -> Option<NonNull<c_void>> {
    // SAFETY: the name is a C string.
    NonNull::new(unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) })
}

/// Returns the address of a function of the running interpreter, if its stable ABI has one of that name.
#[cfg(windows)]
pub(super) fn python_function(name: &CStr) -> Option<NonNull<c_void>> {
    use windows_sys::Win32::System::LibraryLoader::{GetModuleHandleA, GetProcAddress};

    // SAFETY: both names are C strings, and the interpreter's library is never unloaded.
    let function = unsafe {
        let library = NonNull::new(GetModuleHandleA(c"python3.dll".as_ptr().cast()))?;
        GetProcAddress(library.as_ptr(), name.as_ptr().cast())?
    };
    NonNull::new(function as *mut c_void)
}

/// Returns the name of a path's file system, if it is a network file system, or one that a virtual machine or a program
/// provides. Such a file system may grant the same file lock on both of its sides.
#[cfg(target_os = "linux")]
pub(super) fn shared_file_system(path: &Path) -> Option<&'static str> {
    // The numbers are those of statfs(2), and of file systems outside the kernel's tree.
    Some(match rustix::fs::statfs(path).ok()?.f_type as u32 {
        0x6573_5546 => "FUSE or virtiofs",
        0x6a65_6a63 => "a bind mount of Docker Desktop",
        0x786f_4256 => "a shared folder of VirtualBox",
        0x0102_1997 => "9p",
        0x6969 => "NFS",
        0x517b | 0xff53_4d42 | 0xfe53_4d42 => "SMB",
        0x5346_414f | 0x6b41_4653 => "AFS",
        0x00c3_6400 => "CephFS",
        0x0bd0_0bd0 => "Lustre",
        0x4750_4653 => "GPFS",
        0x1983_0326 => "BeeGFS",
        _ => return None,
    })
}

/// Returns a description of a path's file system, unless it is local. macFUSE does not count as local by default.
#[cfg(target_os = "macos")]
pub(super) fn shared_file_system(path: &Path) -> Option<&'static str> {
    let is_local = rustix::fs::statfs(path).ok()?.f_flags & libc::MNT_LOCAL as u32 != 0;
    (!is_local).then_some("a network file system")
}

/// Returns `None`. The server of a Windows share enforces its locks.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
pub(super) const fn shared_file_system(_: &Path) -> Option<&'static str> {
    None
}
