//! The protocols of Coterie, as state machines without I/O.
//!
//! Nothing here reads a clock, opens a file or a socket, or starts a thread, and all randomness comes from a
//! seed. So each part can be used alone, with any runtime and any transport.
//!
//! - [`ring`], [`balance`]: consistent hashing and client-side load balancing
//! - [`raft`], [`textbook`]: consensus; small protocols for teaching and first experiments
//! - [`replica`], [`state`]: a replicated state machine on Raft, with client sessions and leases
//! - [`store`]: the replicated keys, locks, leases and queues
//! - [`patch`]: the differences between the stored states of a shared object
//! - [`verification`]: a deterministic simulator, and checkers of its histories
//! - [`base`]: ids, instants, random numbers, the wire format and the write-ahead log
//!
//! # A ring
//!
//! A [`Ring`](ring::Ring) assigns keys to nodes. When a node is removed, only its own keys move.
//!
//! ```
//! use coterie_core::ring::{ConsistentHash, HashFunction, Ring, RingKey, RingNode};
//!
//! let nodes = ["a", "b", "c"].map(RingNode::new).to_vec();
//! let mut ring = ConsistentHash::new(nodes, 160, HashFunction::Xxh3).unwrap();
//! let owner = |ring: &ConsistentHash, key: i64| {
//!     let position = ring.owner(RingKey::Integer(key)).unwrap();
//!     ring.nodes()[position as usize].name.to_string()
//! };
//! let before: Vec<String> = (0..1000).map(|key| owner(&ring, key)).collect();
//! ring.remove("c").unwrap();
//! assert!((0..).zip(before).all(|(key, old)| old == "c" || old == owner(&ring, key)));
//! ```
//!
//! # Raft
//!
//! A member takes its inputs through six methods of [`Protocol`](base::protocol::Protocol), and returns
//! [effects](base::protocol::Effect) for you to carry out. Below, three in-memory members elect a leader and commit
//! a command. If you use a disk, [`Executor`](base::executor::Executor) can manage the timers and the log.
//!
//! ```
//! use std::{collections::BTreeMap, time::Duration};
//! use coterie_core::base::protocol::{Effect, Outbox, PeerLink, Protocol};
//! use coterie_core::base::{id::NodeId, id::RequestId, random::Random, time::Instant};
//! use coterie_core::raft::*;
//!
//! let ids = [1, 2, 3].map(NodeId);
//! let mut members = ids.map(|id| {
//!     let (mut raft, mut out) = (Raft::new(id, RaftSettings::default()).unwrap(), Outbox::new());
//!     raft.start(Instant::ZERO, Random::new(id.0), Vec::new(), &mut out); // no records to recover
//!     raft.request(Instant::ZERO, RequestId(0), RaftRequest::Bootstrap(Membership::of(ids)), &mut out);
//!     for peer in ids.into_iter().filter(|peer| *peer != id) {
//!         raft.link(Instant::ZERO, peer, PeerLink::Up, &mut out); // an optional hint
//!     }
//!     (raft, out)
//! });
//! let mut network: Vec<(NodeId, NodeId, RaftMessage)> = Vec::new();
//! let mut timers: BTreeMap<(NodeId, RaftTimer), Instant> = BTreeMap::new();
//! let mut proposal = Some(CommandBatch::new(["x = 1"]));
//! let mut applied: Vec<(NodeId, Vec<u8>)> = Vec::new();
//! for millisecond in 0..2000 {
//!     let now = Instant::ZERO + Duration::from_millis(millisecond);
//!     for (raft, out) in &mut members {
//!         let id = raft.id();
//!         for (from, _, message) in network.extract_if(.., |(_, to, _)| *to == id) {
//!             raft.receive(now, from, message, out);
//!         }
//!         for (&(owner, timer), at) in &mut timers {
//!             if owner == id && *at <= now {
//!                 *at = Instant::NEVER;
//!                 raft.expire(now, timer, out);
//!             }
//!         }
//!         if let Some(commands) = proposal.take_if(|_| raft.role() == RaftRole::Leader) {
//!             let request = RaftRequest::Propose { commands, deadline: Instant::NEVER };
//!             raft.request(now, RequestId(1), request, out);
//!         }
//!         raft.flush(now, out); // ends this batch of inputs
//!         for effect in out.drain() {
//!             match effect {
//!                 // With a disk, append these records, and delay `SendAfterSync` until they are durable.
//!                 Effect::Persist(_) | Effect::Checkpoint(_) => {}
//!                 Effect::Send(to, sent) | Effect::SendAfterSync(to, sent) => network.push((id, to, sent)),
//!                 Effect::Set(timer, at) => _ = timers.insert((id, timer), at),
//!                 Effect::Cancel(timer) => _ = timers.remove(&(id, timer)),
//!                 Effect::Answer(_, answer) => assert!(answer.is_ok()),
//!                 Effect::Notify(RaftEvent::Committed(entries)) => {
//!                     for run in entries {
//!                         let RunPayload::Commands(batch) = &run.payload else { continue };
//!                         applied.extend(batch.iter().map(|command| (id, command.to_vec())));
//!                     }
//!                 }
//!                 Effect::Notify(_) => {}
//!             }
//!         }
//!     }
//! }
//! applied.sort();
//! assert_eq!(applied, ids.map(|id| (id, b"x = 1".to_vec())));
//! ```

#![deny(unsafe_code)]

// The derive macros refer to this crate by name, because other crates use them, too.
extern crate self as coterie_core;

pub mod balance;
pub mod base;
mod lease;
pub mod patch;
pub mod raft;
pub mod replica;
pub mod ring;
pub mod state;
pub mod store;
pub mod textbook;
pub mod verification;
