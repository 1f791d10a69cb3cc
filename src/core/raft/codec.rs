//! The wire format of log entries and memberships. Both are validated during decoding.
//!
//! A decoded value is one that a correct member could have sent: entries are [well
//! formed](Entries::well_formed), batches hold exactly the announced number of commands, and memberships are
//! sorted and bounded. The state machine decides whether the value makes sense in its current state.

use std::sync::Arc;

use bytes::Bytes;

use super::{CommandBatch, Entries, MEMBERS_MAX, Membership, Run, RunPayload};
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::base::wire::{Decode, Encode, Malformed, WireReader, write_count};

impl Encode for Entries {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        // Reserve the space up front, so that even a long append needs only one allocation. A run's header is
        // no larger on the wire than a `Run` is in memory.
        out.reserve(size_of::<u32>() + self.bytes() + self.runs().len() * size_of::<Run>());
        self.runs().encode(out);
    }
}

impl Decode for Entries {
    const SIZE_MIN: usize = u32::SIZE_MIN;

    #[inline]
    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        let count = input.count(Run::SIZE_MIN)?;
        // Usually there is only one run of entries, which `Entries` can hold without allocating.
        let entries = match count {
            1 => Self::one(Run::decode(input)?),
            _ => (0..count).map(|_| Run::decode(input)).collect::<Result<Self, _>>()?,
        };
        if !entries.well_formed() {
            return Err(input.malformed("a log without gaps before this"));
        }
        // Reject a membership without voters, because the cluster could never commit anything again.
        let voterless =
            |run: &Arc<Run>| matches!(&run.payload, RunPayload::Membership(next) if next.voters().is_empty());
        if entries.runs().iter().any(voterless) {
            return Err(input.malformed("entries that leave voters before this"));
        }
        Ok(entries)
    }
}

impl Encode for CommandBatch {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        write_count(self.len(), out);
        self.bytes().encode(out);
    }
}

impl Decode for CommandBatch {
    const SIZE_MIN: usize = u32::SIZE_MIN + Bytes::SIZE_MIN;

    #[inline]
    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        let count = input.u32()?;
        let commands = input.range()?;
        let batch = Self::from_bytes(commands, count).filter(|batch| !batch.is_empty());
        batch.ok_or_else(|| input.malformed("as many commands as were counted, and not none, before this"))
    }
}

impl Encode for Membership {
    fn encode(&self, out: &mut Vec<u8>) {
        self.voters().encode(out);
        self.outgoing().encode(out);
        self.learners().encode(out);
    }
}

impl Decode for Membership {
    const SIZE_MIN: usize = 3 * u32::SIZE_MIN;

    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        let voters: Vec<(NodeId, u8)> = Vec::decode(input)?;
        let outgoing: Vec<NodeId> = Vec::decode(input)?;
        let learners: Vec<NodeId> = Vec::decode(input)?;
        if voters.len() + learners.len() > MEMBERS_MAX || outgoing.len() > MEMBERS_MAX {
            return Err(input.malformed("fewer members before this"));
        }
        // `Membership::joint` would silently sort the ids. Rejecting unsorted ids instead ensures that each membership
        // has exactly one encoding.
        let sorted = voters.is_sorted_by(|one, other| one.0 < other.0)
            && outgoing.is_sorted_by(|one, other| one < other)
            && learners.is_sorted_by(|one, other| one < other);
        if !sorted {
            return Err(input.malformed("members in order, each once, before this"));
        }
        let votes = |learner: &NodeId| voters.binary_search_by_key(learner, |voter| voter.0).is_ok();
        if learners.iter().any(votes) {
            return Err(input.malformed("learners that do not vote before this"));
        }
        Ok(Self::joint(voters, outgoing, learners))
    }
}

impl Encode for Instant {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self.as_nanos().encode(out);
    }
}

impl Decode for Instant {
    const SIZE_MIN: usize = u64::SIZE_MIN;

    #[inline]
    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        input.u64().map(Self::from_nanos)
    }
}
