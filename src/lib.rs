//! Coterie: the building blocks of distributed systems.
//!
//! ```text
//!  python/coterie/   the interface, and the algorithms that build on this crate: see `python/coterie/__init__.py`
//!  ─────────────────────────────────────────────────────────────────────────────────────────
//!  bindings/         the one place that names PyO3 (feature `python`)
//!  ─────────────────────────────────────────────────────────────────────────────────────────
//!  verification/     simulations in virtual time, and checkers of their histories
//!  cluster/          members and their clients: Raft, the store, sockets and disks
//!  textbook/         small protocols, for teaching and first experiments
//!  pool/             worker processes on shared memory (feature `pool`; its scheduler is always there)
//!  array/            chunked arrays: expressions, and the loops that compute them (feature `array`)
//!  bag/              words and JSON lines in text, as Python reads them
//!  routing/          keys → nodes, requests → backends
//!  ─────────────────────────────────────────────────────────────────────────────────────────
//!  base/             what all protocols share: ids, instants, randomness, messages as bytes, the write-ahead log
//! ```
//!
//! Protocols are pure: they read no clock, open no file, start no thread or process, and draw random numbers only
//! from a seed. Only `array`, `bindings`, `system` in `base`, `pool` without its scheduler, `proxy` in `routing`, and `client`, `net` and
//! `node` in `cluster` may do that. `tests/rust/architecture.rs` checks the paths `crate::…` against this picture.

#[cfg(feature = "array")]
pub mod array;
pub mod bag;
pub mod base;
pub mod cluster;
pub mod pool;
pub mod routing;
pub mod textbook;
pub mod verification;

#[cfg(feature = "python")]
mod bindings;
