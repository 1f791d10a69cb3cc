//! The bugs that a test may plant in the machine.

/// A bug in the commands of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueMutant {
    /// The result of a job expires although another job needs it.
    NeededResultExpires,
    /// The late success of a lost try frees the line or the slot that another try uses.
    LateEndFreesTheLine,
    /// A job that fails while no worker knows its task never gets its handler.
    UnknownHandlerIsForgotten,
    /// A job may return one of its dependents, and both wait forever.
    CycleIsNotChecked,
    /// The steps of a loop are never merged.
    LoopGrows,
    /// A try that does not start keeps its turn of the rate limit.
    TurnIsNotRefunded,
    /// Jobs may use the whole quota.
    NoRoomForLocks,
    /// The last try of a failure outlives it.
    TraceIsLeft,
    /// A client takes a job with a line or a concurrency without a condition on the guard.
    GuardIsNotCompared,
    /// A client takes a job without a condition on its task's pause.
    PauseIsNotCompared,
    /// A job that was taken ahead and lost with its consumer is taken ahead again, so it never runs out of tries.
    LostJobIsTakenAhead,
}

impl QueueMutant {
    /// All bugs that can be planted.
    pub const ALL: &[Self] = &[
        Self::NeededResultExpires,
        Self::LateEndFreesTheLine,
        Self::UnknownHandlerIsForgotten,
        Self::CycleIsNotChecked,
        Self::LoopGrows,
        Self::TurnIsNotRefunded,
        Self::NoRoomForLocks,
        Self::TraceIsLeft,
        Self::GuardIsNotCompared,
        Self::PauseIsNotCompared,
        Self::LostJobIsTakenAhead,
    ];
}
