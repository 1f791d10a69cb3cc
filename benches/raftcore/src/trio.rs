//! Three members in one thread, whose messages travel as values or as bytes.

use crate::member::{Applied, Member};
use coterie_core::raft::RaftMessage;

/// How many members there are.
const MEMBERS: usize = 3;

/// Returns the id of the member at index `place`.
fn id(place: usize) -> u64 {
    place as u64 + 1
}

/// Three members, and the messages between them.
pub struct Trio {
    members: Vec<Member>,
    applied: [Applied; MEMBERS],
    inboxes: [Vec<(u64, RaftMessage)>; MEMBERS],
    sent: Vec<(u64, RaftMessage)>,
    read: Vec<(u64, RaftMessage)>,
    /// The member that neither sends nor receives, if any.
    pub cut: Option<usize>,
    wire: bool,
    buffer: Vec<u8>,
}

impl Trio {
    /// Makes three members that know each other.
    pub fn new(wire: bool) -> Self {
        let ids: Vec<u64> = (0..MEMBERS).map(id).collect();
        Self {
            members: ids.iter().map(|&one| Member::new(one, &ids)).collect(),
            applied: Default::default(),
            inboxes: Default::default(),
            sent: Vec::new(),
            read: Vec::new(),
            cut: None,
            wire,
            buffer: Vec::new(),
        }
    }

    /// Delivers messages until there are none left.
    pub fn settle(&mut self) {
        loop {
            for place in 0..MEMBERS {
                std::mem::swap(&mut self.read, &mut self.inboxes[place]);
                for (from, message) in self.read.drain(..) {
                    self.members[place].receive(from, message);
                }
                self.members[place].work(&mut self.sent, &mut self.applied[place]);
                self.post(place);
            }
            if self.inboxes.iter().all(Vec::is_empty) {
                return;
            }
        }
    }

    fn post(&mut self, from: usize) {
        for (to, message) in self.sent.drain(..) {
            let place = to as usize - 1;
            if self.cut.is_some_and(|cut| cut == from || cut == place) {
                continue;
            }
            let message = if self.wire {
                self.buffer.clear();
                Member::encode(&message, &mut self.buffer);
                Member::decode(&self.buffer)
            } else {
                message
            };
            self.inboxes[place].push((id(from), message));
        }
    }

    /// Returns the member at index `place`.
    pub fn member(&mut self, place: usize) -> &mut Member {
        &mut self.members[place]
    }

    /// The leader among the members that are not cut off.
    fn leader(&self) -> Option<usize> {
        (0..MEMBERS).find(|&place| self.cut != Some(place) && self.members[place].leads())
    }

    /// Lets a tick pass for all members that are not cut off.
    pub fn tick(&mut self) {
        for place in (0..MEMBERS).filter(|&place| self.cut != Some(place)) {
            self.members[place].tick();
        }
        self.settle();
    }

    /// Lets time pass until a member other than `not` leads, and returns that member.
    pub fn elect(&mut self, not: Option<usize>) -> usize {
        for _ in 0..100_000 {
            match self.leader() {
                Some(leader) if Some(leader) != not => return leader,
                _ => self.tick(),
            }
        }
        panic!("nobody leads after 100,000 ticks");
    }

    /// Lets time pass until all members have applied the same entries.
    pub fn agree(&mut self) {
        for _ in 0..1000 {
            let first = self.members[0].applied_index();
            if self.leader().is_some() && self.members.iter().all(|member| member.applied_index() == first) {
                return;
            }
            self.tick();
        }
        panic!("the members do not agree after 1,000 ticks");
    }

    /// Lets all members compact their logs.
    pub fn compact(&mut self) {
        self.members.iter_mut().for_each(Member::compact);
    }

    /// How many commands each member has applied.
    pub fn applied(&self) -> [u64; MEMBERS] {
        std::array::from_fn(|place| self.applied[place].commands)
    }
}
