//! The things that the rows of a trace are about.

use std::fmt::Display;

use crate::base::describe::{Describe, record};
use crate::base::id::RequestId;
use crate::base::protocol::Protocol;
use crate::base::wire::value::WireValue;

/// The message, record or other value of a protocol that a row of a trace is about.
pub enum TraceSubject<'a, P: Protocol> {
    /// A message that is sent, received or lost.
    Message(&'a P::Message),
    /// A record that is written.
    Record(&'a P::Record),
    /// A timer that is set, is canceled or expires.
    Timer(P::Timer),
    /// An event for the application.
    Event(&'a P::Event),
    /// A request.
    Request(&'a P::Request),
    /// The answer to a request.
    Answer(RequestId, &'a Result<P::Answer, P::Error>),
}

impl<P: Protocol> TraceSubject<'_, P>
where
    P::Message: Describe,
    P::Record: Describe,
    P::Timer: Describe,
    P::Event: Describe,
    P::Request: Describe,
    P::Answer: Describe,
    P::Error: Describe + Display,
{
    /// Returns the subject's value.
    pub fn value(&self) -> WireValue {
        match self {
            Self::Message(message) => message.describe(),
            Self::Record(written) => written.describe(),
            Self::Timer(timer) => timer.describe(),
            Self::Event(event) => event.describe(),
            Self::Request(request) => request.describe(),
            Self::Answer(id, Ok(answer)) => record("Ok", &[("request", id), ("value", answer)]),
            Self::Answer(id, Err(error)) => {
                record("Err", &[("request", id), ("value", error), ("reason", &error.to_string())])
            }
        }
    }
}
