//! The encoded form of a task function: a header, followed by a pickle, a `Parcel` or an object handle.
#![forbid(unsafe_code)]

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyTuple};

use super::super::errors::internal;
use super::call;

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

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each item slows a map of numbers")]
    pub(super) fn call<'py>(
        self,
        function: &Bound<'py, PyAny>,
        item: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        match self {
            Self::One => call::with_one(function, item),
            Self::Star => match item.cast::<PyTuple>() {
                Ok(arguments) => function.call1(arguments),
                Err(_) => {
                    function.call1(PyTuple::new(item.py(), item.try_iter()?.collect::<PyResult<Vec<_>>>()?)?)
                }
            },
            Self::Call => {
                let (arguments, keywords): (Bound<'py, PyTuple>, Bound<'py, PyDict>) = item.extract()?;
                function.call(arguments, Some(&keywords))
            }
        }
    }
}

/// How a worker loads and calls a function.
#[derive(Clone, Copy)]
pub(super) struct DefinitionHeader {
    pub(super) style: CallStyle,
    /// Whether the pickle refers to buffers in the arena.
    pub(super) is_parcel: bool,
    /// After how many calls the worker drops the function, with any state that they have changed; 0 for never. A
    /// later call loads it again.
    pub(super) calls: u32,
    /// Whether the function belongs to a map. A map raises only one exception, however many items fail. So
    /// the worker encodes only the first exception, and resends those bytes for later failures. A map in
    /// which every item fails is then as fast as one that succeeds.
    pub(super) fails_once: bool,
}

impl DefinitionHeader {
    /// Returns the definition that consists of this header and `body`.
    pub(super) fn join(self, body: &[u8]) -> Vec<u8> {
        let flags = [self.style as u8, self.is_parcel.into(), self.fails_once.into()];
        [&flags[..], &self.calls.to_le_bytes(), body].concat()
    }

    /// Returns the header and the body of a definition.
    pub(super) fn split(definition: &[u8]) -> PyResult<(Self, &[u8])> {
        let &[style @ 0..3, is_parcel, fails_once, a, b, c, d, ref body @ ..] = definition else {
            return Err(internal("the definition of a function has no header"));
        };
        let style = [CallStyle::One, CallStyle::Star, CallStyle::Call][usize::from(style)];
        let calls = u32::from_le_bytes([a, b, c, d]);
        Ok((Self { style, is_parcel: is_parcel != 0, calls, fails_once: fails_once != 0 }, body))
    }
}
