//! The client's Python bindings. Each call either blocks or resolves a future on an event loop. A blocking call
//! detaches from the interpreter, and checks regularly for Ctrl-C.
//!
//! A client's background threads never wait for the interpreter. Results for an event loop are queued until
//! the loop takes them, and other results go straight to the blocked caller. So a thread that holds the GIL
//! for a long time does not delay lease renewals.
//!
//! A forked child has none of the client's threads. In the child, every object in this module rejects calls
//! before taking any lock, and leaks its contents instead of dropping them.

mod convert;
mod handles;
mod queue;

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use convert::{bytes, keys, text};
use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{MemberChange, MemberRequest};
use coterie_core::store::{
    Compare, ComparedValue, Comparison, EntryField, KeyRange, LeaseId, LockKind, Put, PutLease, RangeQuery,
    RateLimit, ReadAt, Revision, Sort, SortDirection, StoreAnswer, StoreCommand, StoreOperation, StoreQuery,
};
use coterie_macros::shielded;
use coterie_net::client::{
    self, AcquireOptions, Client, ClientFailure, ClientNetwork, ClientSettings, MemoryMember, Transport,
    WaitingCall,
};
use coterie_net::node::{BackupWriter, Certificates, SecretSource};
use coterie_net::system::may_be_main_thread;
pub(crate) use handles::{ClientAcquisition, ClientHold, ClientWatch};
use pyo3::exceptions::PyValueError;
use pyo3::inspect::PyStaticExpr;
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use pyo3::{Borrowed, IntoPyObjectExt as _, type_hint_union};
use queue::AnswerSender;
pub(crate) use queue::ClientQueue;
use tokio::sync::oneshot;

use super::member::Setting as _;
use super::{member, simulated};
use crate::errors;
use crate::guard::ProcessBound;
use crate::words::PythonValue;

/// The compiled part of a client. Use `coterie.connect`.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct ClientCore {
    client: ProcessBound<Client>,
}

/// An argument that has not been converted yet.
type Arg<'py> = Bound<'py, PyAny>;

/// A result for Python.
type PyReply = PyResult<Py<PyAny>>;

/// Where the result of a call goes if no thread waits for it: a queue, and the future to resolve.
type AnswerTarget<'py> = Option<(Bound<'py, ClientQueue>, Bound<'py, PyAny>)>;

/// How to make a call. Python passes a timeout in seconds, or a tuple `(timeout, queue, future)`.
struct CallMode<'py> {
    py: Python<'py>,
    timeout: Duration,
    to: AnswerTarget<'py>,
}

impl<'py> FromPyObject<'_, 'py> for CallMode<'py> {
    type Error = PyErr;
    const INPUT_TYPE: PyStaticExpr = type_hint_union!(
        f64::INPUT_TYPE,
        <(f64, Bound<'_, ClientQueue>, Bound<'_, PyAny>) as FromPyObject<'_, '_>>::INPUT_TYPE
    );

    fn extract(how: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let (timeout, to) = if how.is_instance_of::<PyTuple>() {
            let (timeout, queue, future) = how.extract()?;
            (timeout, Some((queue, future)))
        } else {
            (how.extract()?, None)
        };
        Ok(Self { py: how.py(), timeout: duration(timeout), to })
    }
}

/// The result of a call, not yet converted to a Python object.
type Finished<T> = Result<T, ClientFailure>;

/// Converts a call's answer into a Python object.
type AnswerView<T> = fn(Python<'_>, T) -> PyReply;

/// The caller that waits for the result of a call.
enum CallWaiter<T> {
    Thread(oneshot::Sender<Finished<T>>),
    EventLoop(AnswerSender, AnswerView<T>),
}

impl<T: Send + 'static> CallWaiter<T> {
    /// Hands the result to the caller, without attaching to the interpreter.
    fn finish(self, finished: Finished<T>) {
        match self {
            Self::Thread(sender) => drop(sender.send(finished)),
            Self::EventLoop(sender, view) => sender.send(Box::new(move |py| show(py, finished, view))),
        }
    }
}

/// Converts a call's result into a Python object or an exception.
fn show<T>(py: Python<'_>, finished: Finished<T>, view: AnswerView<T>) -> PyReply {
    view(py, finished.map_err(|failure| errors::failure(py, &failure))?)
}

/// The channel on which a blocked thread waits for the result of its call.
struct BlockedCall<T>(oneshot::Receiver<Finished<T>>);

/// The failure of a call whose callback was dropped without being called.
const NO_RESULT: ClientFailure = ClientFailure::Internal("a call has ended without a result");

/// How long a calling thread may run the client's async tasks while it waits for a lock or for watch events.
/// After that time, the client's background thread will have taken the tasks back.
const CALLER_WAIT: Duration = Duration::from_millis(3);

/// How often a blocked main thread checks for signals.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(150);
/// The interval for non-main threads. It is long because they run no signal handlers, and thousands may be waiting.
const SIGNAL_CHECK_INTERVAL_LONG: Duration = Duration::from_secs(10);

impl<T: Send> BlockedCall<T> {
    /// Returns both ends of a new channel.
    fn new() -> (Self, CallWaiter<T>) {
        let (sender, receiver) = oneshot::channel();
        (Self(receiver), CallWaiter::Thread(sender))
    }

    /// Waits for the result. Returns `None` if the deadline `until` passes first.
    fn wait(&mut self, py: Python<'_>, until: Instant) -> PyResult<Option<Finished<T>>> {
        self.start_and_wait(py, None, until, || {})
    }

    /// Waits for the answer. Cancels the call if the deadline `until` passes or a signal handler raises. `cancel`
    /// returns false if it is too late to cancel, because the result has arrived or is on its way.
    fn wait_or_cancel(
        &mut self,
        py: Python<'_>,
        client: &Client,
        until: Instant,
        cancel: impl FnOnce() -> bool,
    ) -> PyResult<Option<T>> {
        // A burst of calls is faster if the calling thread runs the client's async tasks itself. Only one
        // thread can run them at a time, so this thread stops after `CALLER_WAIT` to give other callers a turn.
        let mut waited = self.start_and_wait(py, Some(client), until.min(client::now() + CALLER_WAIT), || {});
        if matches!(waited, Ok(None)) {
            waited = self.wait(py, until);
        }
        if !matches!(waited, Ok(Some(_))) && !cancel() {
            // It is too late to cancel, so wait for the result. If a signal handler has raised, the result is
            // then dropped, which releases an acquired lock or returns undelivered events to their watch.
            waited = waited.and(self.wait(py, Instant::NEVER));
        }
        waited?.transpose().map_err(|failure| errors::failure(py, &failure))
    }

    /// Starts a call, and waits for the result. If `client` is given, this thread may run the client's async
    /// tasks while it waits.
    fn start_and_wait(
        &mut self,
        py: Python<'_>,
        client: Option<&Client>,
        until: Instant,
        start: impl FnOnce() + Send,
    ) -> PyResult<Option<Finished<T>>> {
        let wait = |until, call: &mut WaitingCall<'_>| match client {
            Some(client) => client.wait(until, call),
            None => client::park(until, call),
        };
        let look_up = if may_be_main_thread() { SIGNAL_CHECK_INTERVAL } else { SIGNAL_CHECK_INTERVAL_LONG };
        let mut start = Some(start);
        let mut finished = None;
        loop {
            // Wait in short intervals, because Python runs signal handlers only while the thread is attached.
            let wait_briefly = || {
                let soon = until.min(client::now() + look_up);
                wait(soon, &mut |context| {
                    // Start the call inside the wait, so that this thread sends the request itself if it is
                    // running the client's tasks.
                    if let Some(start) = start.take() {
                        start();
                    }
                    let received = Pin::new(&mut self.0).poll(context);
                    received.map(|result| finished = Some(result.unwrap_or(Err(NO_RESULT))))
                });
            };
            py.detach(|| crate::forks::idle(wait_briefly));
            if finished.is_some() {
                return Ok(finished);
            }
            py.check_signals()?;
            if until <= client::now() {
                return Ok(None);
            }
        }
    }
}

/// Makes a call. If `to` is set, the result resolves the future in `to`. Otherwise, blocks until the result arrives.
fn call<T: Send + 'static>(
    py: Python<'_>,
    client: Option<&Client>,
    to: AnswerTarget<'_>,
    view: AnswerView<T>,
    start: impl FnOnce(CallWaiter<T>) + Send,
) -> PyReply {
    if let Some((queue, future)) = to {
        start(CallWaiter::EventLoop(queue.get().expect(future)?, view));
        return Ok(py.None());
    }
    show(py, call_blocking(py, client, start)?, view)
}

/// Makes a call, and waits for its result.
fn call_blocking<T: Send>(
    py: Python<'_>,
    client: Option<&Client>,
    start: impl FnOnce(CallWaiter<T>) + Send,
) -> PyResult<Finished<T>> {
    let (mut blocked, waiter) = BlockedCall::new();
    let finished = blocked.start_and_wait(py, client, Instant::NEVER, || start(waiter))?;
    Ok(finished.unwrap_or(Err(NO_RESULT)))
}

/// Returns the instant at which a wait of `timeout` seconds ends, or `Instant::NEVER` for `None`.
fn deadline(timeout: Option<f64>) -> Instant {
    timeout.map_or(Instant::NEVER, |timeout| client::now() + duration(timeout))
}

fn duration(timeout: f64) -> Duration {
    Instant::from_seconds(timeout) - Instant::ZERO
}

impl ClientCore {
    /// Returns the client, unless it belongs to another process or must not be used on this thread.
    fn usable(&self) -> PyResult<&Client> {
        let client = self.client.get()?;
        simulated::check_thread(client)?;
        Ok(client)
    }

    fn command(&self, how: CallMode<'_>, command: &StoreCommand, view: AnswerView<StoreAnswer>) -> PyReply {
        let client = self.usable()?;
        call(how.py, Some(client), how.to, view, |waiter| {
            client.command(command, how.timeout, |answer| waiter.finish(answer));
        })
    }

    fn query(&self, how: CallMode<'_>, query: &StoreQuery, view: AnswerView<StoreAnswer>) -> PyReply {
        let client = self.usable()?;
        // Such a read takes less time than the preparations for a wait.
        if how.to.is_none()
            && client.is_local()
            && let Some(answer) = how.py.detach(|| client.read_locally(query))
        {
            return show(how.py, answer, view);
        }
        call(how.py, Some(client), how.to, view, |waiter| {
            client.query(query, how.timeout, |answer| waiter.finish(answer));
        })
    }

    fn ask(&self, how: CallMode<'_>, ask: MemberRequest) -> PyReply {
        let client = self.usable()?;
        call(how.py, Some(client), how.to, convert::member, |waiter| {
            client.ask(ask, how.timeout, |answer| waiter.finish(answer));
        })
    }

    fn change(&self, how: CallMode<'_>, change: MemberChange) -> PyReply {
        self.ask(how, MemberRequest::Change(vec![change]))
    }

    /// Returns a client that sends its requests through `transport`.
    pub(crate) fn over(transport: Arc<dyn Transport>, grace: Option<f64>) -> Self {
        let settings = ClientSettings { grace: grace.map(duration) };
        Self { client: ProcessBound::new(Client::new(transport, settings)) }
    }
}

#[shielded]
#[pymethods]
impl ClientCore {
    /// Return a client of the cluster whose members listen at these addresses.
    ///
    /// Unless ``waits`` is true, requests fail as soon as no member can be reached. If ``stays`` is true, the
    /// client does not reconnect to the leader. ``directory`` is the member's ``local:`` directory.
    #[staticmethod]
    #[pyo3(signature = (addresses, cluster, secret, tls, grace, waits, stays, directory = None))]
    #[expect(clippy::too_many_arguments, reason = "a connection has as many settings")]
    fn network(
        py: Python<'_>,
        addresses: Vec<String>,
        cluster: String,
        secret: &Arg<'_>,
        tls: &Arg<'_>,
        grace: Option<f64>,
        waits: bool,
        stays: bool,
        directory: Option<PathBuf>,
    ) -> PyResult<Self> {
        let secret = SecretSource::read(secret)?;
        let tls = Option::<Certificates>::read(tls)?;
        // Detach from the interpreter, because a DNS lookup may take seconds.
        let endpoints = py.detach(|| member::endpoints(addresses, cluster, &secret, tls.as_ref()))?;
        let endpoints = client::Endpoints { stays, directory, ..endpoints };
        let network = py.detach(|| ClientNetwork::start(endpoints, waits)).map_err(errors::no_thread)?;
        Ok(Self::over(network, grace))
    }

    /// Return a client of an in-memory member: the one with this name, or a new one if there is no name.
    #[staticmethod]
    fn memory(name: Option<&str>, grace: Option<f64>) -> PyResult<Self> {
        let memory = name.map_or_else(MemoryMember::start, MemoryMember::named);
        Ok(Self::over(memory.map_err(errors::no_thread)?.connect(), grace))
    }

    /// Set a key, and return its revision.
    fn put(&self, key: &Arg<'_>, value: &Arg<'_>, lease: LeaseId, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        let lease = if lease == 0 { PutLease::None } else { PutLease::With(lease) };
        let put = Put { key: text(key)?, value: Some(bytes(value)?), lease, previous: false };
        self.command(how, &StoreCommand::Put(put), convert::revision)
    }

    /// Set a key that is deleted after ``ttl`` seconds, and return its revision.
    fn put_expiring(
        &self,
        key: &Arg<'_>,
        value: &Arg<'_>,
        ttl: f64,
        how: CallMode<'_>,
    ) -> PyResult<Py<PyAny>> {
        let client = self.usable()?;
        let put = Put::new(text(key)?, bytes(value)?);
        call(how.py, Some(client), how.to, convert::revision, |waiter| {
            client.put_expiring(put, duration(ttl), how.timeout, |answer| waiter.finish(answer));
        })
    }

    /// Return the seconds until a key expires: infinity if it never does, and None if it does not exist.
    fn time_to_live(&self, key: &Arg<'_>, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.command(how, &StoreCommand::TimeToLive(text(key)?), convert::time_to_live)
    }

    /// Ask the limit ``(n, per, fixed_window)`` for ``cost`` units, and return ``(allowed, remaining, retry_after,
    /// reset_after)``. These times are in milliseconds. ``expects_room`` saves the read that lets a refusal write nothing.
    /// The call raises after ``max_silence`` seconds if no member answers at all.
    fn limit_rate(
        &self,
        key: &Arg<'_>,
        limit: (u64, u64, bool),
        cost: u64,
        expects_room: bool,
        max_silence: Option<f64>,
        how: CallMode<'_>,
    ) -> PyResult<Py<PyAny>> {
        let client = self.usable()?;
        let (n, per, fixed_window) = limit;
        let request = (text(key)?, RateLimit { n, per, fixed_window }, cost);
        call(how.py, Some(client), how.to, convert::rate_decision, |waiter| {
            let done = |answer| waiter.finish(answer);
            match max_silence.map(duration) {
                Some(max_silence) => {
                    client.limit_rate(
                        request,
                        expects_room,
                        how.timeout,
                        client.unless_down(max_silence, done),
                    );
                }
                None => client.limit_rate(request, expects_room, how.timeout, done),
            }
        })
    }

    /// Let a key expire after ``ttl`` seconds, or never, and return whether it exists.
    fn expire(&self, key: &Arg<'_>, ttl: Option<f64>, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        let key = text(key)?;
        let exists = Compare {
            keys: KeyRange::One(key.clone()),
            is: Comparison::Greater,
            expected: ComparedValue::Version(0),
        };
        let put = StoreOperation::Put(Put { key, value: None, lease: convert::expiry(ttl), previous: false });
        let command =
            StoreCommand::Transaction { compares: vec![exists], success: vec![put], failure: Vec::new() };
        self.command(how, &command, convert::succeeded)
    }

    /// Set many keys, each in a revision of its own, and return the latest revision.
    fn put_many(&self, items: Vec<(Arg<'_>, Arg<'_>)>, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        let client = self.usable()?;
        // All items are converted first, so that a wrong type raises before any key is set.
        let items =
            items.iter().map(|(key, value)| Ok((text(key)?, bytes(value)?))).collect::<PyResult<_>>()?;
        call(how.py, Some(client), how.to, convert::plain, |waiter| {
            client.put_many(items, how.timeout, |revision| waiter.finish(revision));
        })
    }

    /// Return the value of a key, or None.
    fn get(&self, key: &Arg<'_>, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.query(how, &StoreQuery::Range(RangeQuery::one(text(key)?)), convert::value)
    }

    /// Return the entry of a key with all its fields, or None.
    fn entry(&self, key: &Arg<'_>, revision: Option<Revision>, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        let past = revision.map_or(ReadAt::Now, ReadAt::At);
        let query = StoreQuery::Range(RangeQuery { past, ..RangeQuery::one(text(key)?) });
        self.query(how, &query, convert::first)
    }

    /// Return entries, whether there are more, how many there are, and the revision of the answer.
    #[expect(clippy::too_many_arguments, reason = "a range has as many parts")]
    fn range(
        &self,
        start: &Arg<'_>,
        end: Option<&Arg<'_>>,
        prefix: bool,
        limit: u64,
        descending: bool,
        keys_only: bool,
        count_only: bool,
        revision: Option<Revision>,
        how: CallMode<'_>,
    ) -> PyResult<Py<PyAny>> {
        let keys = match end {
            Some(end) => KeyRange::Between(text(start)?, text(end)?),
            None if prefix => KeyRange::prefix(text(start)?),
            None => KeyRange::From(text(start)?),
        };
        let order = if descending { SortDirection::Descending } else { SortDirection::Ascending };
        let sort = Sort { by: EntryField::Key, order };
        let past = revision.map_or(ReadAt::Now, ReadAt::At);
        let range = RangeQuery { past, limit, sort, keys_only, count_only, ..RangeQuery::of(keys) };
        self.query(how, &StoreQuery::Range(range), convert::range)
    }

    /// Delete keys, and return their number.
    fn delete(&self, key: &Arg<'_>, prefix: bool, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.command(how, &StoreCommand::Delete { keys: keys(key, prefix)?, previous: false }, convert::count)
    }

    /// Set or delete a key if its value or revision is as expected, and return whether the comparison succeeded.
    fn compare_and_swap(
        &self,
        key: &Arg<'_>,
        expected: Option<&Arg<'_>>,
        revision: Option<Revision>,
        value: Option<&Arg<'_>>,
        how: CallMode<'_>,
    ) -> PyResult<Py<PyAny>> {
        let expected = match (expected, revision) {
            // No key has revision 0, so an expected revision of 0 means that the key must not exist.
            (_, Some(0)) | (None, None) => None,
            (_, Some(revision)) => Some(ComparedValue::Modified(revision)),
            (Some(expected), None) => Some(ComparedValue::Value(bytes(expected)?)),
        };
        let value = value.map(bytes).transpose()?;
        let key = text(key)?;
        let command = StoreCommand::CompareAndSwap { key, expected, value, lease: PutLease::None };
        self.command(how, &command, convert::swapped)
    }

    /// Run the first list of operations if all conditions hold, and the second list otherwise.
    ///
    /// Return whether the conditions held, the result of each operation, and the revision.
    fn transaction(
        &self,
        compares: Vec<Arg<'_>>,
        success: Vec<Arg<'_>>,
        failure: Vec<Arg<'_>>,
        how: CallMode<'_>,
    ) -> PyResult<Py<PyAny>> {
        let command = StoreCommand::Transaction {
            compares: compares.into_iter().map(|part| convert::compare(&part)).collect::<PyResult<_>>()?,
            success: success.into_iter().map(|part| convert::operation(&part)).collect::<PyResult<_>>()?,
            failure: failure.into_iter().map(|part| convert::operation(&part)).collect::<PyResult<_>>()?,
        };
        self.command(how, &command, convert::transaction)
    }

    /// Send a `QueueCommand` for the queue with a prefix. Return the `QueueReply` and the revision.
    fn change_queue(&self, queue: &Arg<'_>, command: &Arg<'_>, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        let command = StoreCommand::Queue { queue: text(queue)?, command: PythonValue::read(command)? };
        self.command(how, &command, convert::queue_reply)
    }

    /// Send a `QueueQuery` for the queue with a prefix. Return the answer and the revision.
    fn read_queue(&self, queue: &Arg<'_>, query: &Arg<'_>, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        let query = StoreQuery::Queue { queue: text(queue)?, query: PythonValue::read(query)? };
        self.query(how, &query, convert::queue_answer)
    }

    /// Return the entry of a lock's holder, or None.
    fn holder(&self, name: &Arg<'_>, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.query(how, &StoreQuery::Holder(text(name)?), convert::first)
    }

    /// Return the revision, compacted revision, keys, leases, bytes, alarm and digest of the store.
    fn store_status(&self, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.query(how, &StoreQuery::Status, convert::status)
    }

    /// Return the milliseconds by which the time of the log is ahead of the date, and whether that is exact.
    fn clock_lead(&self, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        let client = self.usable()?;
        call(how.py, Some(client), how.to, convert::plain, |waiter| {
            client.dating(how.timeout, |dating| waiter.finish(dating.map(|it| (it.lead, it.is_exact))));
        })
    }

    /// Return the status of the member to which this client is connected.
    fn member_status(&self, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.ask(how, MemberRequest::Status)
    }

    /// Wait until any member answers, even one without a leader.
    fn ping(&self, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        let client = self.usable()?;
        call(how.py, Some(client), how.to, convert::nothing, |waiter| {
            client.ping(how.timeout, |answer| waiter.finish(answer));
        })
    }

    /// Return the connected member's health report as JSON, with its log records from number `first` on.
    fn report(&self, first: u64, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.ask(how, MemberRequest::Report(first))
    }

    /// Return the term, its leader, and all members.
    fn members(&self, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.ask(how, MemberRequest::Members)
    }

    /// Add a member as an observer. As with all membership changes, only the leader accepts this request.
    fn add(&self, name: String, address: String, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.change(how, MemberChange::Add { name, address })
    }

    /// Turn an observer into a voter.
    fn promote(&self, id: u64, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.change(how, MemberChange::Promote { id: NodeId(id), weight: 1 })
    }

    /// Turn a voter into an observer.
    fn demote(&self, id: u64, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.change(how, MemberChange::Demote(NodeId(id)))
    }

    /// Remove a member from the cluster.
    fn remove(&self, id: u64, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.change(how, MemberChange::Remove(NodeId(id)))
    }

    /// Transfer leadership to another voter.
    fn transfer(&self, id: u64, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        let client = self.usable()?;
        call(how.py, Some(client), how.to, convert::member, |waiter| {
            client.transfer(NodeId(id), how.timeout, |answer| waiter.finish(answer));
        })
    }

    /// Discard the history before a revision.
    fn compact(&self, revision: Revision, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.command(how, &StoreCommand::Compact { revision }, convert::nothing)
    }

    /// Clear the out-of-space alarm, so that the store accepts new data again.
    fn disarm(&self, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.command(how, &StoreCommand::Disarm, convert::nothing)
    }

    /// End a lease, and release everything that depends on it.
    fn revoke(&self, lease: LeaseId, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        self.command(how, &StoreCommand::Revoke { lease }, convert::nothing)
    }

    /// Revoke the leases of the dead processes of a ``local:`` directory, in the background unless ``waits`` is true.
    #[pyo3(name = "_free_dead_holders")]
    fn free_dead_holders(&self, py: Python<'_>, timeout: f64, waits: bool) -> PyResult<()> {
        let client = self.usable()?;
        let timeout = duration(timeout);
        if !waits {
            py.detach(|| client.free_dead_holders(timeout, || {}));
            return Ok(());
        }
        call_blocking(py, None, |waiter| client.free_dead_holders(timeout, || waiter.finish(Ok(()))))
            .map(drop)
    }

    /// Acquire the primitive that ``lock_kind`` names: a ``lock``, an ``election``, a ``permit`` of a
    /// semaphore, or a read-write lock as ``reader`` or ``writer``. A ``lease`` is a lock that is lost only
    /// when a member reports the loss.
    ///
    /// Different primitives of the same name are independent. A blocking call waits at most ``wait`` seconds
    /// (None: forever; 0: do not join the queue), and returns the held lock, or None. A call for an event
    /// loop returns a handle that can cancel the acquisition.
    #[pyo3(signature = (name, value, ttl, wait, how, *, lock_kind = "lock"))]
    fn acquire(
        &self,
        name: &Arg<'_>,
        value: &Arg<'_>,
        ttl: f64,
        wait: Option<f64>,
        how: CallMode<'_>,
        lock_kind: &str,
    ) -> PyResult<Py<PyAny>> {
        let client = self.usable()?;
        let py = how.py;
        let outlasts_outages = lock_kind == "lease";
        let acquire = AcquireOptions {
            lock_kind: LockKind::named(if outlasts_outages { "lock" } else { lock_kind })
                .ok_or_else(|| PyValueError::new_err(format!("there is no lock kind {lock_kind:?}")))?,
            name: text(name)?,
            value: bytes(value)?,
            ttl: duration(ttl),
            outlasts_outages,
            wait: wait.is_none_or(|wait| wait > 0.0),
            timeout: how.timeout,
        };
        if let Some((queue, future)) = how.to {
            let waiter = CallWaiter::EventLoop(queue.get().expect(future)?, convert::held);
            let under_way = ProcessBound::new(client.acquire(acquire, |held| waiter.finish(held)));
            return ClientAcquisition { under_way }.into_py_any(py);
        }
        // With `wait=0`, the call does not queue for the lock. It needs no deadline besides the request's timeout.
        let until = deadline(wait.filter(|wait| *wait > 0.0));
        let (mut blocked, waiter) = BlockedCall::new();
        let under_way = client.acquire(acquire, |held| waiter.finish(held));
        // A wait that ends early was interrupted by a signal.
        let end_wait = || if client::now() < until { under_way.cancel() } else { under_way.time_out() };
        convert::held(py, blocked.wait_or_cancel(py, client, until, end_wait)?.flatten())
    }

    /// Watch keys, starting at a given revision or at the current one.
    fn watch(
        &self,
        key: &Arg<'_>,
        prefix: bool,
        start: Option<Revision>,
        previous: bool,
    ) -> PyResult<ClientWatch> {
        let client = self.usable()?;
        Ok(ClientWatch { watcher: ProcessBound::new(client.watch(keys(key, prefix)?, start, previous)) })
    }

    /// Watch the queue of a lock or an election, starting at a given revision or at the current one.
    fn watch_queue(&self, name: &Arg<'_>, start: Option<Revision>) -> PyResult<ClientWatch> {
        let client = self.usable()?;
        Ok(ClientWatch { watcher: ProcessBound::new(client.watch_queue(&text(name)?, start)) })
    }

    /// Write all keys, as of one revision, to a file. Return the revision, and the number of keys and bytes.
    fn backup(&self, py: Python<'_>, path: PathBuf, timeout: f64) -> PyResult<(Revision, u64, u64)> {
        let client = self.usable()?;
        let failed = |error: std::io::Error| errors::unwritable(py, &path, &error);
        let start = |waiter: CallWaiter<_>| client.dating(duration(timeout), |dating| waiter.finish(dating));
        let dating = call_blocking(py, None, start)?.map_err(|failure| errors::failure(py, &failure))?;
        super::backup::warn_if_inexact(dating);
        let mut writer = BackupWriter::create(&path, dating.lead).map_err(failed)?;
        loop {
            let query = writer.query();
            let start =
                |waiter: CallWaiter<_>| client.query(&query, duration(timeout), |page| waiter.finish(page));
            let page = call_blocking(py, None, start)?.map_err(|failure| errors::failure(py, &failure))?;
            // Pages are written on this thread, because the client's callbacks must not block.
            let has_more = py.detach(|| writer.take(page)).map_err(failed)?;
            if !has_more {
                let saved = py.detach(|| writer.finish()).map_err(failed)?;
                return Ok((saved.revision, saved.keys, saved.bytes));
            }
        }
    }

    /// Close the client: release its locks and end its sessions.
    #[pyo3(signature = (to = None))]
    fn close(&self, py: Python<'_>, to: AnswerTarget<'_>) -> PyResult<Py<PyAny>> {
        let client = self.usable()?;
        call(py, Some(client), to, convert::nothing, |waiter| client.close(|| waiter.finish(Ok(()))))
    }

    /// Return why no member is reachable or there is no leader, or None if there is no such problem.
    fn trouble(&self) -> Option<String> {
        self.client.here()?.trouble()
    }

    /// Return the cause and the message of the latest failure to connect to an address, or None.
    #[pyo3(name = "_dial_failure")]
    fn dial_failure(&self, address: &str) -> Option<(&'static str, String)> {
        self.client.here()?.dial_failure(address).map(convert::dial_failure)
    }

    /// Turn corking on or off. While it is on, new requests wait briefly, to be sent together.
    fn cork(&self, is_on: bool) {
        if let Some(client) = self.client.here() {
            client.cork(is_on);
        }
    }

    /// Return whether the client was closed, or belongs to another process.
    fn is_closed(&self) -> bool {
        self.client.here().is_none_or(Client::is_closed)
    }
}
