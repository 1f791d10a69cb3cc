//! A member that receives arbitrary messages. Malformed messages from a peer must never make it panic.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use bolero::TypeGenerator;
use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::{Effect, Outbox, PeerLink, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, VERSION};
use coterie_core::raft::{self, Membership};
use coterie_core::replica::{Replica, ReplicaMessage, ReplicaRequest, ReplicaSettings};
use fuzz::{Edit, corrupt, examples};

#[derive(Clone, Debug, TypeGenerator)]
enum Step {
    /// The member receives an edited example, if it still decodes.
    Receive {
        from: u8,
        which: u8,
        #[generator(bolero::produce::<Vec<Edit>>().with().len(0usize..4))]
        edits: Vec<Edit>,
    },
    /// Time passes, and the earliest timer fires.
    Expire,
    /// The connection to a peer goes down.
    Down(u8),
}

#[test]
fn a_member_that_receives_arbitrary_messages() {
    bolero::check!().with_type::<Vec<Step>>().for_each(|steps| {
        let mut member = Member::new();
        for step in steps {
            member.take(step);
        }
    });
}

struct Member {
    replica: Replica,
    now: Instant,
    alarms: BTreeMap<<Replica as Protocol>::Timer, Instant>,
    out: Outbox<Replica>,
}

impl Member {
    fn new() -> Self {
        let settings = ReplicaSettings {
            raft: raft::RaftSettings {
                lease: Some(raft::LeaderLease::default()),
                ..raft::RaftSettings::default()
            },
            ..ReplicaSettings::default()
        };
        let replica = Replica::new(NodeId(1), settings).expect("settings that work");
        let mut member = Self { replica, now: Instant::ZERO, alarms: BTreeMap::new(), out: Outbox::new() };
        member.replica.start(member.now, Random::new(1), Vec::new(), &mut member.out);
        let everybody = Membership::of((1..=3).map(NodeId));
        let id = RequestId(1);
        member.replica.request(
            member.now,
            id,
            ReplicaRequest::Raft(raft::RaftRequest::Bootstrap(everybody)),
            &mut member.out,
        );
        member.settle();
        member
    }

    fn take(&mut self, step: &Step) {
        self.now = self.now + Duration::from_millis(1);
        match step {
            Step::Receive { from, which, edits } => {
                let mut bytes = messages()[usize::from(*which) % messages().len()].to_vec();
                corrupt(&mut bytes, edits);
                if let Ok(message) = ReplicaMessage::from_bytes(bytes.into(), VERSION) {
                    let from = NodeId(2 + u64::from(from % 4));
                    self.replica.receive(self.now, from, message, &mut self.out);
                }
            }
            Step::Expire => {
                let Some((timer, at)) = self.alarms.iter().min_by_key(|(_, at)| **at) else { return };
                let (timer, at) = (*timer, *at);
                self.now = self.now.max(at);
                self.alarms.remove(&timer);
                self.replica.expire(self.now, timer, &mut self.out);
            }
            Step::Down(peer) => {
                let peer = NodeId(1 + u64::from(peer % 4));
                self.replica.link(self.now, peer, PeerLink::Down, &mut self.out);
            }
        }
        self.settle();
    }

    /// Ends a batch. Messages to the member itself that wait for a sync are delivered at once.
    fn settle(&mut self) {
        self.replica.flush(self.now, &mut self.out);
        while !self.out.is_empty() {
            let effects: Vec<_> = self.out.drain().collect();
            for effect in effects {
                match effect {
                    Effect::SendAfterSync(to, message) if to == NodeId(1) => {
                        self.replica.receive(self.now, to, message, &mut self.out);
                    }
                    Effect::Set(timer, at) => drop(self.alarms.insert(timer, at)),
                    Effect::Cancel(timer) => drop(self.alarms.remove(&timer)),
                    _ => {}
                }
            }
            self.replica.flush(self.now, &mut self.out);
        }
    }
}

/// Returns examples of a member's messages. The examples of Raft's messages lack the tag that a replica puts
/// in front of them.
fn messages() -> &'static [Bytes] {
    static MESSAGES: OnceLock<Vec<Bytes>> = OnceLock::new();
    MESSAGES.get_or_init(|| {
        const OF_RAFT: u8 = 1;
        let tagged = |bytes: Bytes| [&[OF_RAFT], &bytes[..]].concat().into();
        let messages: Vec<Bytes> = examples::<raft::RaftMessage>().into_iter().map(tagged).collect();
        assert!(messages.len() >= 15, "{} messages", messages.len());
        messages
    })
}
