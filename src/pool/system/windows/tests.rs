//! The guarantees that the pool relies on only on Windows.

use std::process::{Child, Command, Stdio};

use windows_sys::Win32::System::SystemInformation::{GlobalMemoryStatusEx, MEMORYSTATUSEX};

use super::processes::TERMINATED;
use super::*;
use crate::system::tests::{LONG, SHORT, fill, read};

/// Starts a process that waits for its input.
fn sleeping() -> (Child, Process) {
    let child = Command::new("cmd").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("a child");
    let process = Process::adopt(child.id() as i32).expect("it is there");
    (child, process)
}

#[test]
fn a_section_may_be_larger_than_the_machines_memory() {
    let mut status = MEMORYSTATUSEX { dwLength: size_of::<MEMORYSTATUSEX>() as u32, ..Default::default() };
    // SAFETY: the structure is writable, and states its size.
    assert_ne!(unsafe { GlobalMemoryStatusEx(&raw mut status) }, 0);
    let length = 4 * status.ullTotalPhys as usize;
    let section = Mapping::shared(length, 0).expect("only address space");
    fill(&section, length - 1..length, 7);
    assert_eq!(read(&section, length - 1), 7);
}

#[test]
fn the_end_of_a_process_is_seen_among_any_number_of_others() {
    let bell = SleepBell::new().expect("a bell");
    let silent = [(); 200].map(|()| SleepBell::new().expect("a bell"));
    for others in [0, 62, 63, 200] {
        let (mut child, process) = sleeping();
        let mut watched: Vec<_> = silent[..others].iter().map(SleepBell::descriptor).collect();
        watched.push(process.watched());
        let look =
            |span| ended(Some(bell.descriptor()), &watched, now() + span).iter().position(|&ended| ended);
        assert_eq!(look(SHORT), None);
        bell.ring();
        assert_eq!(look(LONG), None, "the bell rang");
        bell.reset();
        let before = now();
        process.kill_with_descendants();
        assert_eq!(look(LONG), Some(others));
        assert!(now() < before + LONG, "the wait missed the end");
        assert_eq!(child.wait().expect("a child").code(), Some(TERMINATED as i32));
    }
}

#[test]
fn a_worker_ends_when_the_pools_handles_are_closed() {
    let (mut child, process) = sleeping();
    let observer = Process::open(child.id() as i32).expect("it is there");
    drop(process);
    assert_eq!(ended(None, &[observer.watched()], now() + LONG), [true]);
    child.wait().expect("a child");
}
