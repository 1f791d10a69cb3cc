//! Traits for the code that runs around a simulated protocol: the application, the load generator and the watcher.

use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Application, Effect, Protocol};
use crate::base::random::Random;
use crate::base::time::Instant;
use crate::verification::check::Checked;

/// An application in a simulated process. It starts and crashes with the protocol machine, but its disk survives.
pub trait SimulatedHost<P: Protocol>: Application<P> + Sized {
    /// The data that survives a crash.
    type Disk: Default + Clone;

    /// Starts the application from the data on its disk.
    fn open(id: NodeId, disk: Self::Disk) -> Self;

    /// Crashes the application and returns the data on its disk. `random` decides whether data that was not
    /// durable survives.
    fn crash(self, random: &mut Random) -> Self::Disk;
}

/// An application that ignores all events.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoApplication;

impl<P: Protocol> Application<P> for NoApplication {
    fn hear(&mut self, _event: P::Event) -> Vec<P::Request> {
        Vec::new()
    }
}

impl<P: Protocol> SimulatedHost<P> for NoApplication {
    type Disk = ();

    fn open(_id: NodeId, (): ()) -> Self {
        Self
    }

    fn crash(self, _random: &mut Random) {}
}

/// The state of a process, as passed to a [`WorldWatch`].
pub struct ProcessView<'a, P, H> {
    /// The simulated time.
    pub at: Instant,
    /// The id of the process.
    pub node: NodeId,
    /// The protocol machine. It has already handled the whole batch of inputs that caused the current effects.
    pub machine: &'a P,
    /// The application of the process.
    pub host: &'a H,
}

/// A watcher, which checks invariants while a simulation runs. Use `()` for no checks and no overhead.
pub trait WorldWatch<P: Protocol, H> {
    /// Called with a process's recovered records, before the process starts.
    fn recovered(&mut self, _at: Instant, _node: NodeId, _records: &[P::Record]) -> Checked {
        Ok(())
    }

    /// Called when a client sends a request to `node`. Not called for requests from the process's own application.
    fn asked(&mut self, _at: Instant, _node: NodeId, _id: RequestId, _request: &P::Request) {}

    /// Called after a batch of inputs is handled, but before any of the resulting effects happen.
    fn handled(&mut self, _seen: &ProcessView<'_, P, H>, _effects: &[Effect<P>]) -> Checked {
        Ok(())
    }

    /// Called for each effect when it happens, in order. Effects that a crash prevents are left out.
    fn effect(&mut self, _seen: &ProcessView<'_, P, H>, _effect: &Effect<P>) -> Checked {
        Ok(())
    }

    /// Called when a message that was waiting for a sync is sent. All records written before it are now durable.
    fn promised(&mut self, _seen: &ProcessView<'_, P, H>, _to: NodeId, _message: &P::Message) -> Checked {
        Ok(())
    }

    /// Returns the process that [`LEADER`](super::LEADER) or [`VOTER`](super::VOTER) currently stands for, if there is
    /// one.
    fn target(&self, _whom: NodeId) -> Option<NodeId> {
        None
    }

    /// Called after a process has crashed.
    fn crashed(&mut self, _at: Instant, _node: NodeId) {}
}

impl<P: Protocol, H> WorldWatch<P, H> for () {}

/// A load generator, which sends requests to the processes. Use `()` to send no requests.
pub trait WorldLoad<P: Protocol> {
    /// Called when the simulation begins.
    fn begin(&mut self, _asks: &mut LoadRequests<'_, P>) {}

    /// Called at a wake-up that was requested with [`LoadRequests::wake_at`].
    fn wake(&mut self, _token: u64, _asks: &mut LoadRequests<'_, P>) {}

    /// Called with the answer to a request, at most once. If the process crashes, there may be no answer.
    fn answered(
        &mut self,
        _node: NodeId,
        _id: RequestId,
        _answer: Result<P::Answer, P::Error>,
        _asks: &mut LoadRequests<'_, P>,
    ) {
    }
}

impl<P: Protocol> WorldLoad<P> for () {}

/// The actions that are available to a [`WorldLoad`].
pub struct LoadRequests<'a, P: Protocol> {
    pub(super) now: u64,
    pub(super) requests: &'a mut Vec<u8>,
    pub(super) actions: &'a mut Vec<LoadAction<P>>,
    pub(super) clocks: &'a mut [super::clock::Clock],
}

pub(super) enum LoadAction<P: Protocol> {
    Request(NodeId, RequestId, P::Request),
    Wake(Instant, u64),
}

impl<P: Protocol> LoadRequests<'_, P> {
    /// Returns the simulated time.
    pub const fn now(&self) -> Instant {
        Instant::from_nanos(self.now)
    }

    /// Returns the time on the clock of `node`. The deadlines of requests to `node` use this clock.
    pub fn clock(&mut self, node: NodeId) -> Instant {
        let now = self.now;
        let index = node.0.wrapping_sub(1) as usize;
        self.clocks.get_mut(index).map_or(Instant::from_nanos(now), |clock| clock.read(now))
    }

    /// Returns the number of processes.
    pub const fn processes(&self) -> u64 {
        self.clocks.len() as u64
    }

    /// Sends a request to `node` and returns its id.
    pub fn request(&mut self, node: NodeId, request: P::Request) -> RequestId {
        // `requests` holds one byte of flags per request, indexed by id. With no flag set, the answer goes to the load
        // generator.
        self.requests.push(0);
        let id = RequestId(self.requests.len() as u64 - 1);
        // Queue the request for the simulation to send later, because the simulation is borrowed while the load
        // generator runs.
        self.actions.push(LoadAction::Request(node, id, request));
        id
    }

    /// Schedules a call to [`WorldLoad::wake`] with `token` at the time `at`.
    pub fn wake_at(&mut self, at: Instant, token: u64) {
        self.actions.push(LoadAction::Wake(at, token));
    }
}
