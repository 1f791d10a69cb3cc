//! A lock whose grants carry fencing tokens.

use super::super::{Model, Operation, StateNumber};
use super::{Interned, grants};

/// An operation on a lock, with its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockAction {
    /// The process acquired the lock.
    Acquire {
        /// The process that acquired it.
        process: u32,
        /// The fencing token of the grant; `None` if it is unknown.
        token: Option<u32>,
    },
    /// An acquire was refused, because the lock was held.
    AcquireRefused,
    /// The process released the lock.
    Release {
        /// The process that released it.
        process: u32,
    },
    /// A release was refused, because the process did not hold the lock.
    ReleaseRefused {
        /// The process that asked for the release.
        process: u32,
    },
}

use LockAction::{Acquire, AcquireRefused, Release, ReleaseRefused};

/// A lock that is initially free. Each grant must have a higher token than the previous one, because the
/// store that the lock protects relies on that order (Kleppmann 2016, "How to do distributed locking").
#[derive(Clone, Debug)]
pub struct Lock {
    states: Interned,
    fenced: bool,
    expires: bool,
}

impl Lock {
    /// Creates a free lock. If `fenced`, grants carry tokens greater than 0. If `expires`, a holder may lose
    /// the lock without a release, so only the tokens are checked.
    pub fn new(fenced: bool, expires: bool) -> Self {
        Self { states: Interned::default(), fenced, expires }
    }

    /// Returns the holder's process number plus one (0 if the lock is free), and the last token.
    fn state(&self, state: StateNumber) -> (u32, u32) {
        if let [holder, token] = *self.states.content(state) { (holder, token) } else { (0, 0) }
    }

    fn number(&mut self, holder: u32, token: u32) -> StateNumber {
        if (holder, token) == (0, 0) { 0 } else { self.states.number(&[holder, token]) }
    }
}

impl Model for Lock {
    type Action = LockAction;

    fn step(&mut self, state: StateNumber, action: LockAction) -> Option<StateNumber> {
        let (holder, last) = self.state(state);
        match action {
            Acquire { process, token } => {
                // If the token is unknown, assume the smallest possible one, which leaves the most room for
                // later tokens.
                let token = token.unwrap_or(if self.fenced { last + 1 } else { 0 });
                let free = holder == 0 || self.expires;
                // If the lock can expire, no answer depends on who holds it. Leaving the holder out gives the
                // search fewer states to visit.
                let holder = if self.expires { 0 } else { process + 1 };
                (free && (!self.fenced || token > last)).then(|| self.number(holder, token))
            }
            AcquireRefused => (holder != 0 || self.expires).then_some(state),
            Release { process } => (holder == process + 1 || self.expires).then(|| self.number(0, last)),
            ReleaseRefused { process } => (holder != process + 1 || self.expires).then_some(state),
        }
    }

    fn is_pure(&self, action: LockAction) -> bool {
        match action {
            Acquire { .. } => false,
            Release { .. } => self.expires,
            AcquireRefused | ReleaseRefused { .. } => true,
        }
    }

    fn forget(&self, action: LockAction) -> Option<LockAction> {
        match action {
            // If the lock can expire, only tokens are checked, so an operation without a known token explains nothing.
            Acquire { .. } | Release { .. } if self.expires => None,
            Acquire { process, .. } => Some(Acquire { process, token: None }),
            Release { .. } => Some(action),
            AcquireRefused | ReleaseRefused { .. } => None,
        }
    }

    fn by_values(&self, operations: &[Operation<LockAction>]) -> Option<bool> {
        self.fenced.then(|| grants::by_tokens(self.expires, operations)).flatten()
    }

    fn memory(&self) -> usize {
        self.states.memory()
    }
}
