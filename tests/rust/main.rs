//! The integration tests of the crates, in a single binary so that they are linked only once.

mod architecture;
mod array;
mod asks;
mod balance;
mod bytes;
mod callers;
mod check;
mod client;
mod conversations;
mod declarations;
mod entries;
mod evidence;
mod helpers;
mod laws;
mod linearizability;
mod locks;
#[cfg(any(target_os = "linux", target_os = "macos"))]
mod pool;
mod power;
mod quorum;
mod raft;
mod replica;
mod replicated;
mod ring;
#[expect(unreachable_pub, reason = "examples/worlds.rs has it, too")]
#[path = "../scenarios/mod.rs"]
mod scenarios;
mod shrink;
mod sim;
mod small;
mod store;
mod stored;
#[expect(unreachable_pub, reason = "examples/worlds.rs has it, too")]
#[path = "../stores/mod.rs"]
mod stores;
mod thesis;
mod time;
mod upgrade;
mod wal;
mod wire;
mod worlds;
