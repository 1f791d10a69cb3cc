//! The bindings of Paxos in `coterie.textbook`: a simulated group, and single steps of proposers and acceptors.
//!
//! Python keeps each node's state between calls. Its values stay there, and numbers stand for them.
#![forbid(unsafe_code)]

use std::sync::Mutex;

use coterie_core::base::executor::{Executor, ExecutorTask, NoJournal};
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::time::Instant;
use coterie_core::textbook::paxos::{Ballot, Paxos, PaxosMessage, PaxosRequest, PaxosState};
use coterie_core::verification::sim::World;
use coterie_macros::shielded;
use pyo3::prelude::*;

use super::textbook::{ANSWER_TIMEOUT, SingleMachine, encode_number, read, request, start_group, tasks};
use super::verification::sim::TraceRows;
use super::{errors, guard};

/// A round, and the number of a proposer.
type BallotRow = (u64, u64);
/// The promised ballot, the accepted value with its ballot, and the chosen value.
type StateRow = (BallotRow, Option<(BallotRow, u64)>, Option<u64>);
/// The kind, the ballot, the other ballot that a promise or a refusal reports, and the value.
type MessageRow = (String, BallotRow, Option<BallotRow>, Option<u64>);

const fn ballot_of((round, node): BallotRow) -> Ballot {
    Ballot { round, node: NodeId(node) }
}

const fn row_of(ballot: Ballot) -> BallotRow {
    (ballot.round, ballot.node.0)
}

fn state_of((promised, accepted, chosen): StateRow) -> PaxosState {
    PaxosState {
        promised: ballot_of(promised),
        accepted: accepted.map(|(ballot, number)| (ballot_of(ballot), encode_number(number))),
        chosen: chosen.map(encode_number),
    }
}

fn message_of((kind, ballot, other, number): MessageRow) -> PyResult<PaxosMessage> {
    let ballot = ballot_of(ballot);
    let other = other.map(ballot_of);
    Ok(match (kind.as_str(), other, number.map(encode_number)) {
        ("prepare", ..) => PaxosMessage::Prepare(ballot),
        ("promise", _, value) => PaxosMessage::Prepared { ballot, accepted: other.zip(value) },
        ("accept", _, Some(value)) => PaxosMessage::Accept(ballot, value),
        ("accepted", ..) => PaxosMessage::Accepted(ballot),
        ("refused", Some(promised), _) => PaxosMessage::Refused { ballot, promised },
        ("chosen", _, Some(value)) => PaxosMessage::Chosen(value),
        _ => return Err(errors::config(format!("Paxos has no such message of the kind {kind:?}"))),
    })
}

/// Returns the messages that a node has sent since the last call, and their receivers. All belong to this `ballot`.
fn sent(node: &mut SingleMachine<Paxos>, ballot: BallotRow) -> Vec<(NodeId, MessageRow)> {
    let addressed = |task| {
        let ExecutorTask::Send(to, message) = task else { return None };
        let (kind, other, value) = match message {
            PaxosMessage::Prepare(_) => ("prepare", None, None),
            PaxosMessage::Prepared { accepted, .. } => {
                let (other, value) = accepted.unzip();
                ("promise", other, value)
            }
            PaxosMessage::Accept(_, value) => ("accept", None, Some(value)),
            PaxosMessage::Accepted(_) => ("accepted", None, None),
            PaxosMessage::Refused { promised, .. } => ("refused", Some(promised), None),
            PaxosMessage::Chosen(value) => ("chosen", None, Some(value)),
            // It only ends the repetitions of `Chosen`, and no timer runs here.
            PaxosMessage::Learned => return None,
        };
        Some((to, (kind.to_owned(), ballot, other.map(row_of), value.as_ref().and_then(read))))
    };
    tasks(node).into_iter().filter_map(addressed).collect()
}

/// Converts between the position of an acceptor and its id, in both directions. Proposers have the low ids.
const fn mirror(number: u64) -> u64 {
    u64::MAX - number
}

/// Deliver a message to an acceptor. Return its new state, and its answer.
#[shielded]
#[pyfunction]
pub(super) fn textbook_accept(
    state: StateRow,
    message: MessageRow,
) -> PyResult<(StateRow, Option<MessageRow>)> {
    let ballot = message.1;
    let (id, proposer) = (NodeId(mirror(0)), ballot_of(ballot).node);
    let mut acceptor = Executor::new(id, Paxos::new(id, [proposer]).resume(state_of(state)), NoJournal);
    acceptor.receive(Instant::ZERO, proposer, message_of(message)?);
    let answer = sent(&mut acceptor, ballot).pop().map(|(_, answer)| answer);
    let PaxosState { promised, accepted, chosen } = acceptor.protocol.state();
    let accepted = accepted.and_then(|(ballot, value)| Some((row_of(ballot), read(&value)?)));
    Ok(((row_of(promised), accepted, chosen.as_ref().and_then(read)), answer))
}

/// Propose a number under a ballot, and deliver the acceptors' answers so far. Return the messages that the last answer
/// causes, or the first messages if there is no answer yet. Acceptors are given by their positions.
#[shielded]
#[pyfunction]
pub(super) fn textbook_propose(
    ballot: BallotRow,
    number: u64,
    acceptors: u64,
    answers: Vec<(u64, MessageRow)>,
) -> PyResult<Vec<(u64, MessageRow)>> {
    let (round, id) = (ballot.0, NodeId(ballot.1));
    // A proposer takes the round after the last one that it has used.
    let state = state_of(((round.saturating_sub(1), id.0), None, None));
    let machine = Paxos::proposer(id, (0..acceptors).map(mirror).map(NodeId)).resume(state);
    let mut proposer = Executor::new(id, machine, NoJournal);
    request(&mut proposer, PaxosRequest::Propose(encode_number(number)));
    let mut messages = sent(&mut proposer, ballot);
    for (position, answer) in answers {
        proposer.receive(Instant::ZERO, NodeId(mirror(position)), message_of(answer)?);
        messages = sent(&mut proposer, ballot);
    }
    Ok(messages.into_iter().map(|(to, message)| (mirror(to.0), message)).collect())
}

/// Run the last attempt of a round, for a value that a simulation of the round has found safe to propose. Return its
/// ballot, and whether the value is chosen.
///
/// ``promised`` has each acceptor's promise, and ``running`` their positions. Once a majority has promised,
/// ``accepts(position)`` says whether an acceptor takes the value.
#[shielded]
#[pyfunction]
pub(super) fn textbook_conclude(
    promised: Vec<BallotRow>,
    running: Vec<u64>,
    accepts: &Bound<'_, PyAny>,
) -> PyResult<(BallotRow, bool)> {
    // No proposer that is run by hand has this id, so none shares the ballot.
    let id = NodeId(0);
    let resume = |machine: Paxos, promised| machine.resume(state_of((promised, None, None)));
    let machine = Paxos::proposer(id, (0..promised.len() as u64).map(mirror).map(NodeId));
    let highest = promised.iter().copied().max().unwrap_or_default();
    let mut proposer = Executor::new(id, resume(machine, highest), NoJournal);
    request(&mut proposer, PaxosRequest::Propose(encode_number(0)));
    for _phase in ["prepare", "accept"] {
        for task in tasks(&mut proposer) {
            let ExecutorTask::Send(to, message) = task else { continue };
            let position = mirror(to.0);
            let is_accept = matches!(message, PaxosMessage::Accept(..));
            if !running.contains(&position) || is_accept && !accepts.call1((position,))?.is_truthy()? {
                continue;
            }
            let machine = resume(Paxos::new(to, [id]), promised[position as usize]);
            let mut acceptor = Executor::new(to, machine, NoJournal);
            acceptor.receive(Instant::ZERO, id, message);
            for task in tasks(&mut acceptor) {
                let ExecutorTask::Send(_, answer) = task else { continue };
                proposer.receive(Instant::ZERO, to, answer);
            }
        }
    }
    Ok((row_of(proposer.protocol.state().promised), proposer.protocol.chosen().is_some()))
}

/// Members that agree on one value.
#[pyclass(frozen, module = "coterie._coterie")]
pub(super) struct TextbookPaxos(Mutex<World<Paxos>>);

#[shielded]
#[pymethods]
impl TextbookPaxos {
    /// Create a member for each state.
    #[new]
    #[pyo3(signature = (states, seed, record=false))]
    fn new(states: Vec<StateRow>, seed: u64, record: bool) -> Self {
        let members = states.len() as u64;
        let make = move |id: NodeId| {
            Paxos::new(id, (1..=members).map(NodeId)).resume(state_of(states[id.0 as usize - 1]))
        };
        Self(start_group(members, seed, record, make))
    }

    /// Return the `coterie.sim.Trace`, which is complete if the group was created with ``record``.
    fn trace<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        guard::attached(py, &self.0, |world| TraceRows::of(world.trace()))?.show(py, None)
    }

    /// Propose numbers at several members at once. Return the chosen one, or None if too many members are
    /// down.
    fn propose(&self, py: Python<'_>, proposals: Vec<(u64, u64)>) -> PyResult<Option<u64>> {
        guard::attached(py, &self.0, |world| {
            // All requests are made before the simulation runs, so that the proposers compete.
            let ask = |(member, number): (u64, u64)| {
                world.request(NodeId(member), PaxosRequest::Propose(encode_number(number)))
            };
            let asked: Vec<RequestId> = proposals.into_iter().map(ask).collect();
            let _ =
                world.run_until(ANSWER_TIMEOUT, |world| asked.iter().all(|id| world.answer(*id).is_some()));
            let chosen = asked.iter().find_map(|id| world.answer(*id)?.as_ref().ok());
            chosen.and_then(read)
        })
    }

    /// Crash a member.
    fn crash(&self, py: Python<'_>, member: u64) -> PyResult<()> {
        guard::attached(py, &self.0, |world| world.crash(NodeId(member)))
    }

    /// Restart a member, with the data on its disk.
    fn restart(&self, py: Python<'_>, member: u64) -> PyResult<()> {
        guard::attached(py, &self.0, |world| world.restart(NodeId(member)))
    }
}
