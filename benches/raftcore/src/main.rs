//! Measures the Raft core: three members in one thread, no disk, no network. `bench_release.py` runs this crate of
//! two commits, so its arguments stay as they are in earlier releases.
//!
//! ```text
//! raftcore coterie propose <bytes> <in flight> <value|wire> <seconds>
//! raftcore coterie elections <seconds>
//! ```
//!
//! The output is the rate per second.

mod member;
mod trio;

use std::time::{Duration, Instant};
use trio::Trio;

/// Entries between two compactions, so that memory stays small.
const COMPACT_EACH: u64 = 1 << 16;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let number = |text: &str| text.parse().expect("a number");
    let span = |text: &str| Duration::from_secs_f64(text.parse().expect("seconds"));
    let rate = match arguments[..] {
        ["coterie", "propose", bytes, in_flight, way, seconds] => {
            propose(number(bytes) as usize, number(in_flight), way == "wire", span(seconds))
        }
        ["coterie", "elections", seconds] => elections(span(seconds)),
        _ => panic!("the head of main.rs lists the arguments"),
    };
    println!("{rate:.0}");
}

/// Returns entries per second. Each round proposes `in_flight` commands one by one, and then delivers all
/// messages.
fn propose(bytes: usize, in_flight: u64, wire: bool, span: Duration) -> f64 {
    let mut trio = Trio::new(wire);
    let leader = trio.elect(None);
    trio.agree();
    let mut command = vec![7; bytes];
    let mut proposed = 0u64;
    let mut compacted = 0;
    let mut go = |trio: &mut Trio, span: Duration| {
        let start = Instant::now();
        while start.elapsed() < span {
            for _ in 0..in_flight {
                command[..8].copy_from_slice(&proposed.to_le_bytes());
                trio.member(leader).propose(&command);
                proposed += 1;
            }
            trio.settle();
            if proposed - compacted >= COMPACT_EACH {
                trio.compact();
                compacted = proposed;
            }
        }
        (proposed, start.elapsed())
    };
    let (before, _) = go(&mut trio, span / 5);
    let (after, passed) = go(&mut trio, span);
    trio.agree();
    assert!(trio.applied().iter().all(|applied| *applied == after), "every member applies every entry once");
    (after - before) as f64 / passed.as_secs_f64()
}

/// Returns elections per second. Each round partitions the leader, waits for a new leader, heals the
/// partition, and waits until all members agree.
fn elections(span: Duration) -> f64 {
    let mut trio = Trio::new(false);
    let mut leader = trio.elect(None);
    trio.agree();
    let mut count = 0;
    let start = Instant::now();
    while start.elapsed() < span {
        trio.cut = Some(leader);
        leader = trio.elect(Some(leader));
        trio.cut = None;
        trio.tick();
        trio.agree();
        count += 1;
    }
    f64::from(count) / start.elapsed().as_secs_f64()
}
