//! Converts messages, records and faults to values that carry the names of their kinds and fields. Traces hold
//! these values, so that no reader has to parse printed text.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::id::{NodeId, RequestId};
use super::time::Instant;
use super::wire::value::{Integer, WireValue};

/// A type that a trace can hold. Structs and enums derive it.
pub trait Describe {
    /// Returns the value with the names of its kind and its fields. Times are in seconds.
    fn describe(&self) -> WireValue;
}

/// Returns a record of a kind. Fields without a name are called "0", "1" and so on.
pub fn record(kind: &str, fields: &[(&str, &dyn Describe)]) -> WireValue {
    let fields = fields.iter().map(|(name, value)| ((*name).to_owned(), value.describe())).collect();
    WireValue::Record { name: kind.to_owned(), fields }
}

/// Implements [`Describe`] for types. Generic types list their parameters in brackets.
macro_rules! describe {
    ($([$($param:ident),*] $type:ty: |$this:ident| $value:expr;)*) => {$(
        impl<$($param: Describe),*> Describe for $type {
            fn describe(&self) -> WireValue {
                let $this = self;
                $value
            }
        }
    )*};
}

describe! {
    [] (): |_unit| WireValue::None;
    [] bool: |truth| WireValue::Bool(*truth);
    [] u8: |number| u64::from(*number).describe();
    [] u16: |number| u64::from(*number).describe();
    [] u32: |number| u64::from(*number).describe();
    [] usize: |number| (*number as u64).describe();
    [] u64: |number| WireValue::Int(Integer::new(false, number.to_le_bytes().to_vec()));
    [] i64: |number| WireValue::Int((*number).into());
    [] f64: |number| WireValue::float(*number);
    [] &str: |text| WireValue::Str((*text).to_owned());
    [] String: |text| text.as_str().describe();
    [] Cow<'_, str>: |text| WireValue::Str(text.to_string());
    [] Bytes: |bytes| WireValue::Bytes(bytes.clone());
    [] NodeId: |id| id.0.describe();
    [] RequestId: |id| id.0.describe();
    [] Duration: |span| span.as_secs_f64().describe();
    [] Instant: |at| if *at == Instant::NEVER { f64::INFINITY } else { at.as_nanos() as f64 / 1e9 }.describe();
    [T] Option<T>: |option| option.as_ref().map_or(WireValue::None, T::describe);
    [T] Box<T>: |boxed| T::describe(boxed);
    [T] Arc<T>: |shared| T::describe(shared);
    [T] Vec<T>: |items| WireValue::Tuple(items.iter().map(T::describe).collect());
    [A, B] (A, B): |pair| WireValue::Tuple(vec![pair.0.describe(), pair.1.describe()]);
}
