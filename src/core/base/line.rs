//! A one-line text format for protocol messages. It is compact, stable, and the same in Rust and Python.
//!
//! Most types get their format from `derive(Line)`. Types with a special notation, such as `2/9` for a log
//! position, implement [`LineValue`] manually. The scenario files in `tests/data/raft-scenarios` write their
//! messages in this format.

use std::fmt::{Display, Formatter, Result};
use std::sync::Arc;

use bytes::Bytes;

use crate::base::id::NodeId;
use crate::base::time::Instant;

/// A value that can be written as part of a line.
pub trait LineValue {
    /// Writes the value.
    fn line(&self, f: &mut Formatter<'_>) -> Result;

    /// Whether the value is empty. Fields with empty values are left out of the line.
    fn is_nothing(&self) -> bool {
        false
    }
}

/// Writes a line, with a space between its parts.
pub(crate) struct LineWriter<'a, 'f> {
    f: &'a mut Formatter<'f>,
    is_begun: bool,
}

impl<'a, 'f> LineWriter<'a, 'f> {
    /// Begins a line with `title`, which may be empty.
    pub(crate) fn begin(f: &'a mut Formatter<'f>, title: &str) -> std::result::Result<Self, std::fmt::Error> {
        f.write_str(title)?;
        Ok(Self { f, is_begun: !title.is_empty() })
    }

    /// Writes a word, unless it is empty.
    pub(crate) fn word(&mut self, word: &'static str) -> Result {
        if word.is_empty() { Ok(()) } else { self.field("", &word) }
    }

    /// Writes a field, unless its value is empty. Without a name, writes the value alone.
    pub(crate) fn field(&mut self, name: &str, value: &impl LineValue) -> Result {
        if value.is_nothing() {
            return Ok(());
        }
        if std::mem::replace(&mut self.is_begun, true) {
            self.f.write_str(" ")?;
        }
        if !name.is_empty() {
            write!(self.f, "{name}=")?;
        }
        value.line(self.f)
    }
}

/// Implements `LineValue` for the given types by delegating to `Display`.
macro_rules! displayed {
    ($($type:ty),* $(,)?) => {$(
        impl $crate::base::line::LineValue for $type {
            fn line(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(self, f)
            }
        }
    )*};
}
pub(crate) use displayed;

displayed!(u8, u16, u32, u64, usize, NodeId, String, &'static str);

/// An instant is written in milliseconds, with as many decimals as needed.
impl LineValue for Instant {
    fn line(&self, f: &mut Formatter<'_>) -> Result {
        const NANOSECONDS: u64 = 1_000_000;
        let whole = self.as_nanos() / NANOSECONDS;
        let rest = self.as_nanos() % NANOSECONDS;
        if rest == 0 {
            return write!(f, "{whole}ms");
        }
        write!(f, "{whole}.{}ms", format!("{rest:06}").trim_end_matches('0'))
    }
}

/// Bytes are written as an escaped string in quotes. A long value is truncated, and followed by its length in bytes.
impl LineValue for [u8] {
    fn line(&self, f: &mut Formatter<'_>) -> Result {
        const SHOWN: usize = 32;
        match self.get(..SHOWN) {
            Some(start) if self.len() > SHOWN => write!(f, "\"{}…\"({})", start.escape_ascii(), self.len()),
            _ => write!(f, "\"{}\"", self.escape_ascii()),
        }
    }
}

impl LineValue for Bytes {
    fn line(&self, f: &mut Formatter<'_>) -> Result {
        self[..].line(f)
    }
}

impl<T: LineValue> LineValue for Option<T> {
    fn line(&self, f: &mut Formatter<'_>) -> Result {
        self.as_ref().map_or(Ok(()), |value| value.line(f))
    }

    fn is_nothing(&self) -> bool {
        self.is_none()
    }
}

impl<T: LineValue> LineValue for Arc<T> {
    fn line(&self, f: &mut Formatter<'_>) -> Result {
        self.as_ref().line(f)
    }
}

impl<T: LineValue> LineValue for Box<T> {
    fn line(&self, f: &mut Formatter<'_>) -> Result {
        self.as_ref().line(f)
    }
}

impl<A: LineValue, B: LineValue> LineValue for (A, B) {
    fn line(&self, f: &mut Formatter<'_>) -> Result {
        self.0.line(f)?;
        f.write_str(":")?;
        self.1.line(f)
    }
}

/// Displays a value in its one-line notation.
pub(crate) struct LineDisplay<'a, T: ?Sized>(pub(crate) &'a T);

impl<T: LineValue + ?Sized> Display for LineDisplay<'_, T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        self.0.line(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_bytes_are_cut_and_counted() {
        assert_eq!(LineDisplay(&[b'a'; 40][..]).to_string(), format!("\"{}…\"(40)", "a".repeat(32)));
        assert_eq!(LineDisplay(&b"\""[..]).to_string(), r#""\"""#);
    }
}
