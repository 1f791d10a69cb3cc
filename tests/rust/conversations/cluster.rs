//! The cluster of a conversation: members, the messages between them, and one clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::{Effect, Outbox, PeerLink, Protocol};
use coterie_core::base::random::{Random, mix};
use coterie_core::base::time::Instant;
use coterie_core::raft::{
    Raft, RaftAnswer, RaftError, RaftEvent, RaftMessage, RaftRecord, RaftRequest, RaftSettings, RaftTimer,
};

use super::invariants::Invariants;
use super::member::Member;

/// Request ids above this one are not from the script: they belong to the application and to bootstrapping.
const SCRIPT_ID_MAX: u64 = 1 << 32;
/// The greatest number of steps that one command may take to settle.
const STEPS_MAX: usize = 20_000;

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) now: Instant,
    pub(super) settings: RaftSettings,
    pub(super) seed: u64,
    pub(super) members: BTreeMap<NodeId, Member>,
    pub(super) in_flight: VecDeque<Envelope>,
    /// Messages that the `delay` command holds back.
    pub(super) late: VecDeque<Envelope>,
    /// The links that are cut, each as sender and receiver.
    pub(super) cuts: BTreeSet<(NodeId, NodeId)>,
    pub(super) answers: BTreeMap<RequestId, Result<RaftAnswer, RaftError>>,
    pub(super) asked: u64,
    internal_requests: u64,
    /// The number of effects so far, not counting those that set or cancel timers.
    done: u64,
    /// Output that is not printed yet.
    pub(super) output: Vec<String>,
    pub(super) detail: Detail,
    invariants: Invariants,
}

/// The verbosity of the output.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Detail {
    /// All effects, except those that set or cancel timers.
    #[default]
    All,
    /// Answers, and most events for applications.
    Outcomes,
    Nothing,
}

/// A message in flight.
#[derive(Clone)]
pub(super) struct Envelope {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) message: RaftMessage,
}

impl std::fmt::Display for Envelope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}→{} {}", self.from, self.to, self.message)
    }
}

/// An input for a member's Raft state machine.
pub(super) enum Input {
    Receive(NodeId, RaftMessage),
    Expire(RaftTimer),
    Request(RequestId, RaftRequest),
    Link(NodeId, PeerLink),
}

type Outcome = Result<(), String>;

impl Cluster {
    /// Adds a member whose write-ahead log has these records, and starts it.
    pub(super) fn join(&mut self, id: NodeId, records: Vec<RaftRecord>) -> Outcome {
        if self.members.insert(id, Member::new(records)).is_some() {
            return Err(format!("{id} is here already"));
        }
        self.start(id)
    }

    /// Starts a member that is down.
    pub(super) fn start(&mut self, id: NodeId) -> Outcome {
        let settings = self.settings.clone();
        let (now, seed) = (self.now, self.seed);
        let member = self.members.get_mut(&id).ok_or("nobody of that name")?;
        if member.machine.is_some() {
            return Err(format!("{id} runs"));
        }
        member.starts += 1;
        let random = Random::new(mix(seed ^ mix(id.0) ^ member.starts.rotate_left(32)));
        let mut machine = Raft::new(id, settings).map_err(|invalid| invalid.to_string())?;
        let mut out = Outbox::new();
        machine.start(now, random, member.disk.durable.clone(), &mut out);
        machine.flush(now, &mut out);
        member.machine = Some(machine);
        self.act(id, &mut out)
    }

    /// Crashes a member. Of the records that are not durable, the first `keep` survive.
    pub(super) fn crash(&mut self, id: NodeId, keep: usize) -> Outcome {
        let member = self.members.get_mut(&id).ok_or("nobody of that name")?;
        member.machine = None;
        member.paused = false;
        member.alarms.clear();
        member.application.forget();
        member.disk.crash(keep);
        let term = member.disk.durable_term();
        self.invariants.restarts(id, term);
        Ok(())
    }

    /// Sends a request for the script, with the next id.
    pub(super) fn ask(&mut self, id: NodeId, request: RaftRequest) -> Outcome {
        self.running(id)?;
        self.asked += 1;
        self.give(id, Input::Request(RequestId(self.asked), request))
    }

    /// Sends a request whose answer does not matter.
    pub(super) fn ask_silently(&mut self, id: NodeId, request: RaftRequest) -> Outcome {
        self.internal_requests += 1;
        self.give(id, Input::Request(RequestId(SCRIPT_ID_MAX + self.internal_requests), request))
    }

    /// Gives one input to a member's state machine, and then flushes it.
    pub(super) fn give(&mut self, id: NodeId, input: Input) -> Outcome {
        let now = self.now;
        let machine = self.running(id)?.machine.as_mut().ok_or("it is down")?;
        let mut out = Outbox::new();
        match input {
            Input::Receive(from, message) => machine.receive(now, from, message, &mut out),
            Input::Expire(timer) => machine.expire(now, timer, &mut out),
            Input::Request(request, what) => machine.request(now, request, what, &mut out),
            Input::Link(peer, link) => machine.link(now, peer, link, &mut out),
        }
        machine.flush(now, &mut out);
        self.act(id, &mut out)
    }

    fn running(&mut self, id: NodeId) -> Result<&mut Member, String> {
        let member = self.members.get_mut(&id).ok_or_else(|| format!("{id} is nobody here"))?;
        if member.running() { Ok(member) } else { Err(format!("{id} is down or paused")) }
    }

    fn member(&mut self, id: NodeId) -> &mut Member {
        self.members.get_mut(&id).expect("whoever acts is here")
    }

    /// Carries out the effects of a member's state machine.
    fn act(&mut self, id: NodeId, out: &mut Outbox<Raft>) -> Outcome {
        for effect in out.drain() {
            self.done += u64::from(!matches!(effect, Effect::Set(..) | Effect::Cancel(_)));
            match effect {
                Effect::Send(to, message) => self.send(id, to, message),
                Effect::Persist(record) => {
                    self.print(Detail::All, || format!("{id} Persist {record}"));
                    self.member(id).disk.queued.push(record);
                }
                Effect::Checkpoint(record) => {
                    self.print(Detail::All, || format!("{id} {record}"));
                    self.member(id).disk.queued.push(record);
                }
                Effect::SendAfterSync(to, message) => {
                    let waits = if self.member(id).disk.held { " waits" } else { "" };
                    self.print(Detail::All, || format!("{id}⇒{to} {message}{waits}"));
                    self.member(id).disk.promise(to, message);
                }
                Effect::Set(timer, at) => drop(self.member(id).alarms.insert(timer, at)),
                Effect::Cancel(timer) => drop(self.member(id).alarms.remove(&timer)),
                Effect::Answer(request, answer) => self.answer(id, request, answer)?,
                Effect::Notify(event) => self.notify(id, &event)?,
            }
        }
        if self.member(id).disk.held { Ok(()) } else { self.sync(id) }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: RaftMessage) {
        let envelope = Envelope { from, to, message };
        self.print(Detail::All, || envelope.to_string());
        self.in_flight.push_back(envelope);
    }

    fn answer(&mut self, id: NodeId, request: RequestId, answer: Result<RaftAnswer, RaftError>) -> Outcome {
        if request.0 > SCRIPT_ID_MAX {
            return Ok(());
        }
        self.print(Detail::Outcomes, || match &answer {
            Ok(answer) => format!("{id} Answer r{request} {answer}"),
            Err(error) => format!("{id} Answer r{request} error: {error}"),
        });
        match self.answers.insert(request, answer) {
            Some(_) => Err(format!("r{request} was answered twice")),
            None => Ok(()),
        }
    }

    fn notify(&mut self, id: NodeId, event: &RaftEvent) -> Outcome {
        let detail = match event {
            RaftEvent::Read { .. } | RaftEvent::Write { .. } | RaftEvent::Discard(_) => Detail::All,
            _ => Detail::Outcomes,
        };
        self.print(detail, || format!("{id} {event}"));
        if let RaftEvent::Committed(entries) = event {
            self.invariants.committed(id, entries)?;
        }
        let asks = self.member(id).application.handle(event)?;
        self.member(id).disk.written.extend(asks);
        Ok(())
    }

    /// Completes a sync of the disk of `id`. Messages that waited for it are sent; those to `id` itself, and
    /// the requests of its application, are delivered at once.
    pub(super) fn sync(&mut self, id: NodeId) -> Outcome {
        let disk = &mut self.member(id).disk;
        let (promises, asks) = (disk.sync(), std::mem::take(&mut disk.written));
        let held = disk.held;
        for (to, message) in promises {
            if held {
                self.print(Detail::All, || format!("{id}⇒{to} {message}"));
            }
            if to == id {
                self.give(id, Input::Receive(id, message))?;
            } else {
                self.in_flight.push_back(Envelope { from: id, to, message });
            }
        }
        asks.into_iter().try_for_each(|request| self.ask_silently(id, request))
    }

    /// Removes and returns up to `count` of the messages in flight that `filter` selects.
    pub(super) fn pick(&mut self, filter: impl Fn(&Envelope) -> bool, count: usize) -> VecDeque<Envelope> {
        let mut picked = VecDeque::new();
        self.in_flight.retain(|envelope| {
            let take = picked.len() < count && filter(envelope);
            if take {
                picked.push_back(envelope.clone());
            }
            !take
        });
        picked
    }

    /// Delivers a message, unless the receiver is down or the link is cut.
    pub(super) fn arrive(&mut self, envelope: Envelope) -> Outcome {
        let is_up = self.members.get(&envelope.to).is_some_and(|member| member.machine.is_some());
        if !is_up || self.cuts.contains(&(envelope.from, envelope.to)) {
            self.print(Detail::All, || format!("✗ {envelope}"));
            return Ok(());
        }
        self.print(Detail::All, || format!("> {envelope}"));
        self.give(envelope.to, Input::Receive(envelope.from, envelope.message))
    }

    /// Returns whether `id` is paused. Messages to a paused member stay in flight.
    pub(super) fn is_paused(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|member| member.machine.is_some() && member.paused)
    }

    /// Delivers all messages in flight, and those that they cause, in the order in which they were sent.
    pub(super) fn settle(&mut self) -> Outcome {
        for _ in 0..STEPS_MAX {
            let Some(at) = self.in_flight.iter().position(|envelope| !self.is_paused(envelope.to)) else {
                return Ok(());
            };
            let envelope = self.in_flight.remove(at).ok_or("it was just there")?;
            self.arrive(envelope)?;
        }
        Err("they talk for ever".to_owned())
    }

    /// Expires a timer of `id`. If the member only postpones the timer, it fires once more.
    pub(super) fn expire(&mut self, id: NodeId, timer: RaftTimer) -> Outcome {
        let before = self.done;
        self.fire(id, timer)?;
        let postponed = before == self.done && self.member(id).alarms.contains_key(&timer);
        if postponed { self.fire(id, timer) } else { Ok(()) }
    }

    /// Fires a timer of `id`, first advancing the clock to its deadline if that is in the future.
    fn fire(&mut self, id: NodeId, timer: RaftTimer) -> Outcome {
        let Some(at) = self.running(id)?.alarms.remove(&timer) else {
            return Err(format!("{id} has set no alarm {timer}"));
        };
        self.now = self.now.max(at);
        self.give(id, Input::Expire(timer))
    }

    /// Advances the clock. Each timer fires when it is due, and messages take no time.
    pub(super) fn advance(&mut self, span: Duration, deliver: bool) -> Outcome {
        let end = self.now + span;
        for _ in 0..STEPS_MAX {
            if deliver {
                self.settle()?;
            }
            let alarms = self
                .members
                .iter()
                .filter(|(_, member)| member.running())
                .flat_map(|(id, member)| member.alarms.iter().map(move |(timer, at)| (*at, *id, *timer)));
            let Some((_, id, timer)) = alarms.min().filter(|(at, ..)| *at <= end) else {
                self.now = end;
                return Ok(());
            };
            self.fire(id, timer)?;
        }
        Err("alarms ring for ever".to_owned())
    }

    /// Deletes the disk of `id`, which must be down.
    pub(super) fn wipe(&mut self, id: NodeId) -> Outcome {
        if self.members.get(&id).is_none_or(|member| member.machine.is_some()) {
            return Err(format!("{id} runs"));
        }
        self.members.insert(id, Member::new(Vec::new()));
        self.invariants.restarts(id, 0);
        Ok(())
    }

    pub(super) fn check(&mut self) -> Outcome {
        self.invariants.check(&self.members)
    }

    fn print(&mut self, detail: Detail, line: impl FnOnce() -> String) {
        if self.detail == Detail::All || self.detail == detail {
            self.output.push(line());
        }
    }
}
