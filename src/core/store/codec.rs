//! The encoding of a watch query, whose last byte holds two flags.

use super::{KeyRange, WatchQuery};
use crate::base::wire::{Decode, Encode, Malformed, WireReader};

/// The flag for `WatchQuery::wait`.
const WAIT: u8 = 1;
/// The flag for a watch that leaves out the places (queue keys) of locks and elections. Version 1 of the semantics
/// lacks this flag, so its watches always show places.
const NO_PLACES: u8 = 2;

impl Encode for WatchQuery {
    fn encode(&self, out: &mut Vec<u8>) {
        let Self { keys, from, previous, wait, places } = self;
        keys.encode(out);
        from.encode(out);
        previous.encode(out);
        out.push(if *wait { WAIT } else { 0 } | if *places { 0 } else { NO_PLACES });
    }
}

impl Decode for WatchQuery {
    const SIZE_MIN: usize = KeyRange::SIZE_MIN + u64::SIZE_MIN + 2 * bool::SIZE_MIN;

    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        let (keys, from, previous) = (KeyRange::decode(input)?, input.u64()?, input.bool()?);
        let how = input.u8()?;
        if how > WAIT | NO_PLACES {
            return Err(input.malformed("how to watch before this"));
        }
        Ok(Self { keys, from, previous, wait: how & WAIT != 0, places: how & NO_PLACES == 0 })
    }
}
