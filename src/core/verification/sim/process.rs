//! The state of a simulated process: its machine, its application, its timers, its disk, and its faults.

use std::collections::VecDeque;

use super::faults::HealedFaults;
use super::host::SimulatedHost;
use super::medium::Medium;
use super::trace::ProcessRole;
use crate::base::id::NodeId;
use crate::base::protocol::Protocol;
use crate::base::random::Random;
use crate::base::time::Instant;

/// A simulated process. Each start begins a new incarnation, which ends with a crash.
pub(super) struct SimulatedProcess<P: Protocol, H: SimulatedHost<P>, M: Medium<P>, Input> {
    pub(super) id: NodeId,
    /// The number of the current incarnation, or of the last one while the process is down; counted from 1.
    pub(super) incarnation: u32,
    /// The machine and the application; `None` while the process is down.
    pub(super) alive: Option<(P, H)>,
    /// The application's data that survives a crash.
    pub(super) host_disk: H::Disk,
    pub(super) alarms: ProcessAlarms<P::Timer>,
    pub(super) journal: M::Journal,
    pub(super) disk: DiskState,
    /// Messages that are waiting for a sync. Each has the number of records that must be durable before it is sent,
    /// its receiver and its id.
    pub(super) promises: VecDeque<(u64, NodeId, u32, P::Message)>,
    /// The arrival time of the application's latest request. Its next request must not arrive earlier.
    pub(super) applied: u64,
    /// Separate random generators for batch sizes, the delays of connection up/down notices, and sync durations.
    pub(super) batches: Random,
    pub(super) hints: Random,
    pub(super) syncs: Random,
    /// The number of active pauses.
    pub(super) pauses: u32,
    /// The inputs that arrived during a pause.
    pub(super) inbox: Vec<Input>,
    /// The number of active faults that keep the process down.
    pub(super) outages: u32,
    /// If set, the process crashes during its next batch of effects. The value is a random number that
    /// decides how many effects run before the crash.
    pub(super) doomed: Option<u64>,
    /// The faults that no longer affect the process.
    pub(super) healed: HealedFaults,
    /// Whether the write-ahead log is unreadable, so that the process never starts again.
    pub(super) damaged: bool,
    /// The last role that the process reported.
    pub(super) part: Option<ProcessRole>,
}

impl<P: Protocol, H: SimulatedHost<P>, M: Medium<P>, Input> SimulatedProcess<P, H, M, Input> {
    /// Returns the key of this incarnation's random streams. Each incarnation has its own streams, so that its draws
    /// do not depend on how many draws earlier incarnations made.
    pub(super) fn stream_key(&self) -> u64 {
        self.id.0 << 32 | u64::from(self.incarnation)
    }
}

/// The state of a disk. Records are counted from the start of the current incarnation.
#[derive(Default)]
pub(super) struct DiskState {
    pub(super) appended: u64,
    pub(super) durable: u64,
    pub(super) syncing: bool,
    /// The extra delay of each sync, in nanoseconds.
    pub(super) slow: u64,
    /// The number of active faults that keep syncs from beginning (`full`) and from ending (`stalled`).
    pub(super) full: u32,
    pub(super) stalled: u32,
    /// If the disk has stalled during a sync, the number of records that this sync covers.
    pub(super) held: Option<u64>,
    /// Whether the next sync fails.
    pub(super) failing: bool,
}

/// The timers of one incarnation of a process, sorted by name.
///
/// Postponing a timer does not push a new event to the simulation's queue. Instead, the new time is looked up when
/// the old event fires. This avoids most events, because most timers are postponed many times before they expire.
pub(super) struct ProcessAlarms<T> {
    alarms: Vec<ProcessAlarm<T>>,
    generation: u32,
}

struct ProcessAlarm<T> {
    timer: T,
    /// When the timer expires, on the process's clock; `None` if it was canceled.
    at: Option<Instant>,
    /// The queued event that checks this timer: its generation, and the simulated time at which it is due.
    event: Option<(u32, u64)>,
}

/// The result of handling a timer's event.
pub(super) enum TimerState {
    /// The timer has expired.
    Now,
    /// The timer was set to a later time.
    Later(Instant),
    /// The timer was canceled, or a newer event has replaced this one.
    Never,
}

impl<T: Copy + Ord> ProcessAlarms<T> {
    pub(super) const fn new() -> Self {
        Self { alarms: Vec::new(), generation: 0 }
    }

    #[inline]
    fn find(&self, timer: T) -> Result<usize, usize> {
        self.alarms.binary_search_by(|alarm| alarm.timer.cmp(&timer))
    }

    pub(super) fn clear(&mut self) {
        self.alarms.clear();
    }

    /// Sets a timer to expire at the simulated time `due`. Returns a generation number if the caller must push
    /// a new event for `due`. Returns `None` if an event for this timer is already queued for `due` or earlier.
    #[inline]
    pub(super) fn set(&mut self, timer: T, at: Instant, due: u64) -> Option<u32> {
        let position = self.find(timer).unwrap_or_else(|position| {
            self.alarms.insert(position, ProcessAlarm { timer, at: None, event: None });
            position
        });
        let alarm = &mut self.alarms[position];
        alarm.at = Some(at);
        if alarm.event.is_some_and(|(_, comes)| comes <= due) {
            return None;
        }
        // Events cannot be removed from the queue, so give the new event a new generation number. If the timer
        // still has an older event queued, that event is ignored when it fires, because its generation is outdated.
        self.generation = self.generation.wrapping_add(1);
        alarm.event = Some((self.generation, due));
        Some(self.generation)
    }

    #[inline]
    pub(super) fn cancel(&mut self, timer: T) {
        if let Ok(position) = self.find(timer) {
            // The entry stays until its event is handled, so that a timer which is set again can use that
            // event.
            self.alarms[position].at = None;
        }
    }

    /// Handles the timer event with the number `generation`, at the time `now` on the process's clock.
    #[inline]
    pub(super) fn ring(&mut self, timer: T, generation: u32, now: Instant) -> TimerState {
        let Ok(position) = self.find(timer) else {
            return TimerState::Never;
        };
        let alarm = &mut self.alarms[position];
        if alarm.event.is_none_or(|(number, _)| number != generation) {
            return TimerState::Never;
        }
        // This event has left the queue, so clear it. The next call to `set` then tells its caller to push a
        // new event. The simulation relies on that to reschedule the timer after a `Later` result.
        alarm.event = None;
        match alarm.at {
            Some(at) if at <= now => {
                alarm.at = None;
                TimerState::Now
            }
            Some(at) => TimerState::Later(at),
            None => {
                self.alarms.remove(position);
                TimerState::Never
            }
        }
    }

    /// Returns the timers that are set, each with its time on the process's clock.
    pub(super) fn pending(&self) -> impl Iterator<Item = (T, Instant)> + '_ {
        self.alarms.iter().filter_map(|alarm| Some((alarm.timer, alarm.at?)))
    }
}
