//! Byzantine members, for simulations and lessons.
//!
//! A Byzantine member, or *liar*, runs two copies of the honest protocol that share one key ("Twins", Bano
//! and others, 2020). The copies are its *faces*, and it shows each face to some of the other members. As a
//! result, it proposes two blocks at one height and votes for both. It may also withhold messages, replay old
//! ones, and forge certificates and blocks. It has no keys but its own.

use bytes::Bytes;

use super::{
    BallotKind, CertifiedHeight, Ledger, LedgerBallot, LedgerBlock, LedgerCertificate, LedgerEvent,
    LedgerKeys, LedgerMessage, LedgerRecord, LedgerRequest, LedgerTimer,
};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Effect, Outbox, Protocol};
use crate::base::random::Random;
use crate::base::time::Instant;
use crate::textbook::NotAMember;

/// A member of a ledger, honest or not.
#[derive(Clone, Debug)]
pub enum LedgerMember {
    /// A member that follows the protocol.
    Honest(Box<Ledger>),
    /// A Byzantine member.
    Liar(Box<LedgerLiar>),
}

/// A Byzantine member.
#[derive(Clone, Debug)]
pub struct LedgerLiar {
    faces: [Ledger; 2],
    random: Random,
    /// A bit set. The low 8 bits enable misbehaviours, such as `WITHHOLDS`. Each higher bit stands for a member,
    /// and is set if that member gets the messages of `faces[1]` instead of `faces[0]`.
    habits: u64,
    heard: Vec<LedgerMessage>,
}

/// The bits of `LedgerLiar::habits`.
const WITHHOLDS: u64 = 1;
const REPEATS: u64 = 2;
const FORGES: u64 = 4;
/// The liar sometimes sends a peer a message from the protocol copy (face) that is meant for other peers.
const MIXES_UP: u64 = 8;

/// How many messages a liar remembers.
const HEARD_MAX: usize = 64;

impl LedgerMember {
    /// Returns an honest member.
    pub fn honest(id: NodeId, secret: Bytes, keys: LedgerKeys) -> Self {
        Self::Honest(Box::new(Ledger::new(id, secret, keys)))
    }

    /// Returns a Byzantine member that only equivocates: each of its two protocol copies talks to half of the peers.
    pub fn two_faced(id: NodeId, secret: Bytes, keys: LedgerKeys) -> Self {
        let others = keys.members.keys().filter(|member| **member != id);
        let habits = others.skip(1).step_by(2).fold(0, |sides, member| sides | side(*member));
        Self::liar(id, secret, keys, habits)
    }

    /// Returns a liar with random misbehaviours.
    pub fn any_liar(id: NodeId, secret: Bytes, keys: LedgerKeys, seed: u64) -> Self {
        Self::liar(id, secret, keys, Random::new(seed ^ id.0).word())
    }

    fn liar(id: NodeId, secret: Bytes, keys: LedgerKeys, habits: u64) -> Self {
        let ledger = Ledger::new(id, secret, keys);
        // The second copy of the protocol proposes empty blocks, so the two copies propose different blocks.
        let faces = [usize::MAX, 0].map(|entries_max| Ledger { entries_max, ..ledger.clone() });
        Self::Liar(Box::new(LedgerLiar { faces, random: Random::new(0), habits, heard: Vec::new() }))
    }

    /// Returns the state machine if the member is honest, or `None` for a liar.
    pub fn as_honest(&self) -> Option<&Ledger> {
        match self {
            Self::Honest(ledger) => Some(ledger),
            Self::Liar(_) => None,
        }
    }

    /// Passes an input to an honest member's state machine. A Byzantine member passes it to both of its
    /// protocol copies, so that both stay up to date and keep voting.
    fn give(&mut self, out: &mut Outbox<Self>, input: impl Fn(&mut Ledger, &mut Outbox<Ledger>)) {
        match self {
            Self::Honest(ledger) => {
                let mut effects = Outbox::new();
                input(ledger, &mut effects);
                effects.drain().for_each(|effect| out.push(translated(effect, 0)));
            }
            Self::Liar(liar) => (0..2).for_each(|face| liar.run(face, out, &input)),
        }
    }
}

const fn side(member: NodeId) -> u64 {
    // The lowest 8 bits are reserved for misbehaviours.
    1 << (8 + member.0 % 56)
}

fn translated(effect: Effect<Ledger>, face: u8) -> Effect<LedgerMember> {
    match effect {
        Effect::Send(to, message) => Effect::Send(to, message),
        Effect::Persist(record) => Effect::Persist(record),
        Effect::Checkpoint(record) => Effect::Checkpoint(record),
        Effect::SendAfterSync(to, message) => Effect::SendAfterSync(to, message),
        Effect::Set(timer, at) => Effect::Set((face, timer), at),
        Effect::Cancel(timer) => Effect::Cancel((face, timer)),
        Effect::Answer(id, answer) => Effect::Answer(id, answer),
        Effect::Notify(event) => Effect::Notify(event),
    }
}

impl LedgerLiar {
    const fn has(&self, habit: u64) -> bool {
        self.habits & habit != 0
    }

    const fn face_for(&self, member: NodeId) -> usize {
        (self.habits & side(member) != 0) as usize
    }

    fn run(
        &mut self,
        face: usize,
        out: &mut Outbox<LedgerMember>,
        input: impl Fn(&mut Ledger, &mut Outbox<Ledger>),
    ) {
        let mut effects = Outbox::new();
        input(&mut self.faces[face], &mut effects);
        // Loop, because a protocol copy also receives its own votes, which may produce further effects.
        while !effects.is_empty() {
            for effect in effects.drain().collect::<Vec<_>>() {
                match effect {
                    // A Byzantine member does not wait for a disk sync.
                    Effect::SendAfterSync(to, message) if to == self.faces[face].id => {
                        self.faces[face].receive(Instant::ZERO, to, message, &mut effects);
                    }
                    Effect::Send(to, message) | Effect::SendAfterSync(to, message) => {
                        self.say(face, to, message, out);
                    }
                    // Only the first protocol copy persists records, answers requests and reports events.
                    Effect::Persist(_) | Effect::Answer(..) | Effect::Notify(_) if face > 0 => {}
                    other => out.push(translated(other, face as u8)),
                }
            }
        }
    }

    fn say(&mut self, face: usize, to: NodeId, message: LedgerMessage, out: &mut Outbox<LedgerMember>) {
        let is_wrong_face = self.face_for(to) != face;
        let is_mistake = self.has(MIXES_UP) && self.random.below(4) == 0;
        if (is_wrong_face && !is_mistake) || (self.has(WITHHOLDS) && self.random.below(2) == 0) {
            return;
        }
        if self.has(REPEATS) && self.random.below(8) == 0 && !self.heard.is_empty() {
            let old = self.random.below(self.heard.len() as u64) as usize;
            out.send(to, self.heard[old].clone());
        }
        if self.has(FORGES)
            && self.random.below(8) == 0
            && let Some(forged) = self.forge()
        {
            out.send(to, forged);
        }
        out.send(to, message);
    }

    /// Forges a message, which no honest member may accept.
    fn forge(&mut self) -> Option<LedgerMessage> {
        let ledger = &self.faces[0];
        let mut known = ledger.certified.values();
        let any = known.len().checked_sub(1).map(|last| self.random.below(last as u64 + 1) as usize);
        let parent = ledger.last();
        let height = parent.height + 1 + self.random.below(3);
        let block = LedgerBlock { height, parent, entries: Vec::new() };
        let ballot = ledger.notarizes(&block);
        let signature = ledger.keys.sign(&ledger.secret, &ballot);
        let certified = |ballot, signatures, block| {
            let certificate = LedgerCertificate { ballot, signatures };
            LedgerMessage::Certified(CertifiedHeight { certificate, block })
        };
        Some(match self.random.below(4) {
            // A certificate in which the liar's own vote is repeated often enough to look like a quorum.
            0 => certified(ballot, vec![(ledger.id, signature); ledger.keys.quorum()], Some(block)),
            // Real votes to notarize a block, presented as votes to finalize it.
            1 => {
                let real = &known.nth(any?)?.certificate;
                let ballot = LedgerBallot { kind: BallotKind::Finalize, ..real.ballot.clone() };
                certified(ballot, real.signatures.clone(), None)
            }
            // Real votes to skip a height, presented for another height.
            2 => {
                let real = &known.find(|it| it.certificate.ballot.kind == BallotKind::Skip)?.certificate;
                let ballot = LedgerBallot { height: height - 1, ..real.ballot.clone() };
                certified(ballot, real.signatures.clone(), None)
            }
            // A proposal for the height, whether or not the liar is that height's leader.
            _ => LedgerMessage::Propose { block, signature, proof: Vec::new() },
        })
    }
}

impl Protocol for LedgerMember {
    type Message = LedgerMessage;
    type Record = LedgerRecord;
    /// The index of a protocol copy in `faces`, and one of that copy's timers.
    type Timer = (u8, LedgerTimer);
    type Event = LedgerEvent;
    type Request = LedgerRequest;
    type Answer = u64;
    type Error = NotAMember;

    fn start(
        &mut self,
        now: Instant,
        mut random: Random,
        records: Vec<LedgerRecord>,
        out: &mut Outbox<Self>,
    ) {
        if let Self::Liar(liar) = self {
            liar.random = random.split();
        }
        self.give(out, |ledger, out| ledger.start(now, random.clone(), records.clone(), out));
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: LedgerMessage, out: &mut Outbox<Self>) {
        if let Self::Liar(liar) = self
            && liar.has(REPEATS)
        {
            let slot = liar.random.below(HEARD_MAX as u64) as usize;
            match liar.heard.get_mut(slot) {
                Some(old) => old.clone_from(&message),
                None => liar.heard.push(message.clone()),
            }
        }
        self.give(out, |ledger, out| ledger.receive(now, from, message.clone(), out));
    }

    fn expire(&mut self, now: Instant, (face, timer): (u8, LedgerTimer), out: &mut Outbox<Self>) {
        match self {
            Self::Honest(_) => self.give(out, |ledger, out| ledger.expire(now, timer, out)),
            Self::Liar(liar) => liar.run(face.into(), out, |ledger, out| ledger.expire(now, timer, out)),
        }
    }

    fn request(&mut self, now: Instant, id: RequestId, request: LedgerRequest, out: &mut Outbox<Self>) {
        self.give(out, |ledger, out| ledger.request(now, id, request.clone(), out));
    }
}
