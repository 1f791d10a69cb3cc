//! This process: its host, its descriptors, its memory and its main thread.

use windows_sys::Win32::System::ProcessStatus::{K32GetProcessMemoryInfo, PROCESS_MEMORY_COUNTERS};
use windows_sys::Win32::System::SystemInformation::{ComputerNamePhysicalDnsHostname, GetComputerNameExW};
use windows_sys::Win32::System::Threading::GetCurrentProcess;

use super::checked;

/// Returns the name of the host, as Python's `socket.gethostname` does; empty if it is unknown.
pub(crate) fn host_name() -> Vec<u8> {
    let mut name = [0_u16; 256];
    let mut length = name.len() as u32;
    // SAFETY: the call writes at most `length` characters to `name`.
    checked(unsafe {
        GetComputerNameExW(ComputerNamePhysicalDnsHostname, name.as_mut_ptr(), &raw mut length)
    })
    .map(|()| String::from_utf16_lossy(&name[..length as usize]).into_bytes())
    .unwrap_or_default()
}

/// Only memory limits the number of handles.
pub(crate) const fn descriptor_limit() -> Option<u64> {
    None
}

pub(crate) const fn raise_descriptor_limit(_wanted: u64) {}

pub(crate) const fn open_descriptors() -> Option<u64> {
    None
}

/// Returns the resident memory of the process.
pub fn resident_bytes() -> Option<u64> {
    let mut counters = PROCESS_MEMORY_COUNTERS::default();
    let size = size_of_val(&counters) as u32;
    // SAFETY: the call writes at most `size` bytes to `counters`.
    checked(unsafe { K32GetProcessMemoryInfo(GetCurrentProcess(), &raw mut counters, size) }).ok()?;
    Some(counters.WorkingSetSize as u64)
}

/// The heap releases free pages by itself.
pub(crate) const fn trim_memory() {}

/// Returns true, because Windows treats no thread as the main one.
pub const fn may_be_main_thread() -> bool {
    true
}
