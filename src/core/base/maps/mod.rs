//! Maps that compile faster than `BTreeMap`, which generates thousands of lines for each type of key and value.
//!
//! | Entries | Map |
//! |---|---|
//! | few, such as one for each member, but not for each client or request | [`SmallMap`] |
//! | many, which are only looked up | [`LookupMap`], [`LookupSet`] |
//! | many, which are also listed, or whose keys come from the network | `BTreeMap`, `BTreeSet` |

mod lookup;
mod small;

pub use lookup::{LookupMap, LookupSet};
pub use small::SmallMap;
