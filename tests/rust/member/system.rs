//! What the tests do to processes, on each system.

pub(crate) use native::{resume, suspend};

#[cfg(unix)]
mod native {
    use std::process::Child;

    use rustix::process::{Pid, Signal, kill_process};

    pub(crate) fn suspend(child: &Child) {
        kill_process(Pid::from_child(child), Signal::STOP).expect("a child");
    }

    pub(crate) fn resume(child: &Child) {
        kill_process(Pid::from_child(child), Signal::CONT).expect("a child");
    }
}

#[cfg(windows)]
mod native {
    use std::os::windows::io::{AsRawHandle as _, RawHandle};
    use std::process::Child;

    #[link(name = "ntdll")]
    unsafe extern "system" {
        safe fn NtSuspendProcess(process: RawHandle) -> i32;
        safe fn NtResumeProcess(process: RawHandle) -> i32;
    }

    pub(crate) fn suspend(child: &Child) {
        assert_eq!(NtSuspendProcess(child.as_raw_handle()), 0);
    }

    pub(crate) fn resume(child: &Child) {
        assert_eq!(NtResumeProcess(child.as_raw_handle()), 0);
    }
}
