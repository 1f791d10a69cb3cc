//! Load generation for a simulated cluster: an operator, plus clients that each make one request at a time.

use std::time::Duration;

use super::super::host::{LoadRequests, WorldLoad};
use super::{Operator, RaftInside};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::Protocol;
use crate::base::random::Random;
use crate::raft::{Membership, RaftRequest};

/// A simulated client: its requests, and what it learns from the answers.
pub trait SimulatedClient {
    /// The requests of the client's protocol.
    type Request;
    /// The answers of the client's protocol.
    type Answer;
    /// The errors of the client's protocol.
    type Error;
    /// The purpose of a request. This value is kept until the answer arrives.
    type Intent;
    /// The state that all clients of a simulation share.
    type Shared;

    /// Returns the client's own random generator.
    fn random(&mut self) -> &mut Random;

    /// Draws the time for which the client waits for an answer: between a quarter of `timeout` and twice `timeout`.
    fn draw_timeout(&mut self, timeout: Duration) -> Duration {
        // The request's deadline is `timeout`. A client that waits less may give up while the member is still
        // working on the request. A client that waits longer gets the member's error.
        let timeout = timeout.as_nanos() as u64;
        Duration::from_nanos(timeout / 4 + self.random().below((timeout / 4 * 7).max(1)))
    }

    /// Called when the simulation begins. Clients can use it to start work other than their regular requests.
    fn begin<P: Serves<Self>>(&mut self, _shared: &mut Self::Shared, _asks: &mut LoadRequests<'_, P>) {}

    /// Makes the next request. Returns `None` if there is no answer to wait for.
    fn ask<P: Serves<Self>>(
        &mut self,
        shared: &mut Self::Shared,
        asks: &mut LoadRequests<'_, P>,
    ) -> Option<PendingRequest<Self::Intent>>;

    /// Called with the answer to a request.
    fn answered(&mut self, request: PendingRequest<Self::Intent>, answer: Result<Self::Answer, Self::Error>);

    /// Called when the client stops waiting for an answer. The outcome of the request is then unknown.
    fn timed_out<P: Serves<Self>>(
        &mut self,
        request: PendingRequest<Self::Intent>,
        shared: &mut Self::Shared,
        asks: &mut LoadRequests<'_, P>,
    );

    /// Lets the client claim the answer to an extra request, one that it made outside [`Self::ask`]. Returns
    /// whether the answer belongs to this client.
    fn answered_beside<P: Serves<Self>>(
        &mut self,
        _id: RequestId,
        _answer: &Result<Self::Answer, Self::Error>,
        _shared: &mut Self::Shared,
        _asks: &mut LoadRequests<'_, P>,
    ) -> bool {
        false
    }

    /// Called when a timer that the client set fires. The client sets one by scheduling an [`own_alarm`] token.
    fn woken<P: Serves<Self>>(
        &mut self,
        _alarm: u64,
        _id: RequestId,
        _shared: &mut Self::Shared,
        _asks: &mut LoadRequests<'_, P>,
    ) {
    }
}

/// A protocol whose request, answer and error types match those of the client type `C`.
pub trait Serves<C: SimulatedClient + ?Sized>:
    Protocol<Request = C::Request, Answer = C::Answer, Error = C::Error>
{
}

impl<P, C> Serves<C> for P
where
    P: Protocol<Request = C::Request, Answer = C::Answer, Error = C::Error>,
    C: SimulatedClient + ?Sized,
{
}

/// A request whose answer a client waits for.
#[derive(Clone, Debug)]
pub struct PendingRequest<T> {
    /// The id of the request.
    pub id: RequestId,
    /// The member that was asked.
    pub node: NodeId,
    /// The purpose of the request.
    pub intent: T,
    /// How long the client waits for the answer.
    pub timeout: Duration,
}

/// The clients, and an operator that transfers leadership and changes the membership.
pub struct LoadGenerator<C: SimulatedClient> {
    each: Vec<(C, Option<PendingRequest<C::Intent>>)>,
    shared: C::Shared,
    /// The mean time between two requests of a client.
    interval: Duration,
    members: u64,
    operator: Option<Operator>,
}

// Each wake-up carries a token that gives its purpose. To trigger a client's next request, the token is just the
// client's number. For a timeout or a client's own timer, the token packs a marker bit, that number and a request id.
const OPERATOR: u64 = 1 << 32;
const TIMEOUT: u64 = 1 << 63;
const OWN: u64 = 1 << 62;
const ALARM_SHIFT: u32 = 56;
const CLIENT_SHIFT: u32 = 48;

/// Returns the wake-up token for a timer that a client sets itself. The token encodes the client's number,
/// the timer's number (`alarm`) and the id of the related request.
pub const fn own_alarm(client: u64, alarm: u64, id: RequestId) -> u64 {
    OWN | alarm << ALARM_SHIFT | client << CLIENT_SHIFT | id.0
}

impl<C: SimulatedClient> LoadGenerator<C> {
    /// Creates a load generator with these clients. `members` is the size of the cluster.
    pub fn new(
        clients: impl Iterator<Item = C>,
        shared: C::Shared,
        interval: Duration,
        members: u64,
        operator: Option<Operator>,
    ) -> Self {
        let each = clients.map(|client| (client, None)).collect();
        Self { each, shared, interval, members, operator }
    }

    /// Schedules a client's next request. If `soon` is set (for example, after an error), the mean wait is an
    /// eighth of the usual one.
    fn schedule<P: Protocol>(&mut self, number: usize, soon: bool, asks: &mut LoadRequests<'_, P>) {
        // The wait is uniform from zero to twice its mean.
        let wait = (self.interval.as_nanos() as u64).saturating_mul(2) / if soon { 8 } else { 1 };
        let wait = self.each[number].0.random().below(wait.max(1));
        asks.wake_at(asks.now() + Duration::from_nanos(wait), number as u64);
    }
}

impl<P: RaftInside + Serves<C>, C: SimulatedClient> WorldLoad<P> for LoadGenerator<C> {
    fn begin(&mut self, asks: &mut LoadRequests<'_, P>) {
        let membership = Membership::of((1..=self.members).map(NodeId));
        for node in (1..=self.members).map(NodeId) {
            // These requests belong to no client, so `answered` ignores their answers.
            asks.request(node, P::raft_request(RaftRequest::Bootstrap(membership.clone())));
        }
        for number in 0..self.each.len() {
            self.schedule(number, false, asks);
            self.each[number].0.begin(&mut self.shared, asks);
        }
        asks.wake_at(asks.now() + Duration::from_secs(2), OPERATOR);
    }

    fn wake(&mut self, token: u64, asks: &mut LoadRequests<'_, P>) {
        if token == OPERATOR {
            if let Some(operator) = &mut self.operator {
                operator.operate(token, asks);
            }
            return;
        }
        let id = RequestId(token & ((1 << CLIENT_SHIFT) - 1));
        if token & TIMEOUT != 0 {
            let number = ((token & !TIMEOUT) >> CLIENT_SHIFT) as usize;
            let (client, pending) = &mut self.each[number];
            // Wake-ups cannot be canceled, so this one may belong to a request that has been answered.
            if let Some(request) = pending.take_if(|request| request.id == id) {
                client.timed_out(request, &mut self.shared, asks);
                self.schedule(number, true, asks);
            }
        } else if token & OWN != 0 {
            let number = (token >> CLIENT_SHIFT & 0xff) as usize;
            let alarm = (token & !OWN) >> ALARM_SHIFT;
            self.each[number].0.woken(alarm, id, &mut self.shared, asks);
        } else {
            let number = token as usize;
            let (client, pending) = &mut self.each[number];
            *pending = client.ask(&mut self.shared, asks);
            match pending {
                Some(PendingRequest { id, timeout, .. }) => {
                    asks.wake_at(asks.now() + *timeout, TIMEOUT | token << CLIENT_SHIFT | id.0);
                }
                None => self.schedule(number, false, asks),
            }
        }
    }

    fn answered(
        &mut self,
        _node: NodeId,
        id: RequestId,
        answer: Result<P::Answer, P::Error>,
        asks: &mut LoadRequests<'_, P>,
    ) {
        if let Some(operator) = &mut self.operator {
            operator.answered(id, &answer, asks);
        }
        for number in 0..self.each.len() {
            let (client, pending) = &mut self.each[number];
            if let Some(request) = pending.take_if(|request| request.id == id) {
                let failed = answer.is_err();
                client.answered(request, answer);
                return self.schedule(number, failed, asks);
            }
            if client.answered_beside(id, &answer, &mut self.shared, asks) {
                return;
            }
        }
    }
}
