//! The platform-specific code of the bindings.

use std::ffi::{CStr, c_void};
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
