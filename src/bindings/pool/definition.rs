//! The encoded form of a task function: a header, followed by a pickle, a `Parcel` or an object handle.
#![forbid(unsafe_code)]

use pyo3::prelude::*;

use super::super::errors::internal;

/// How an item is passed to the function: as `f(item)`, as `f(*item)`, or as `f(*args, **kwargs)` if the item
/// is an `(args, kwargs)` pair.
#[derive(Clone, Copy)]
pub(super) enum CallStyle {
    One,
    Star,
    Call,
}

impl CallStyle {
    pub(super) fn named(name: &str) -> PyResult<Self> {
        match name {
            "one" => Ok(Self::One),
            "star" => Ok(Self::Star),
            "call" => Ok(Self::Call),
            _ => Err(internal(&format!("there is no call style {name:?}"))),
        }
    }
}

/// How a worker loads and calls a function. Each field is sent as one byte.
#[derive(Clone, Copy)]
pub(super) struct DefinitionHeader {
    pub(super) style: CallStyle,
    /// Whether the pickle refers to buffers in the arena.
    pub(super) is_parcel: bool,
    /// Whether the function is reloaded for each call, so that no call sees state changed by earlier calls.
    pub(super) is_fresh: bool,
    /// Whether the function belongs to a map. A map raises only one exception, however many items fail. So
    /// the worker encodes only the first exception, and resends those bytes for later failures. A map in
    /// which every item fails is then as fast as one that succeeds.
    pub(super) fails_once: bool,
}

impl DefinitionHeader {
    /// Returns the definition that consists of this header and `body`.
    pub(super) fn join(self, body: &[u8]) -> Vec<u8> {
        [&[self.style as u8, self.is_parcel.into(), self.is_fresh.into(), self.fails_once.into()], body]
            .concat()
    }

    /// Returns the header and the body of a definition.
    pub(super) fn split(definition: &[u8]) -> PyResult<(Self, &[u8])> {
        let &[style @ 0..3, is_parcel, is_fresh, fails_once, ref body @ ..] = definition else {
            return Err(internal("the definition of a function has no header"));
        };
        let style = [CallStyle::One, CallStyle::Star, CallStyle::Call][usize::from(style)];
        let [is_parcel, is_fresh, fails_once] = [is_parcel, is_fresh, fails_once].map(|flag| flag != 0);
        Ok((Self { style, is_parcel, is_fresh, fails_once }, body))
    }
}
