//! Network faults: connections that break while both ends are running, and links that fail in one direction.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coterie_core::raft::RaftRole;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest};
use coterie_core::replica::{Consistency, SessionStamp};
use coterie_net::node::{Config, Member, MemberPart};

use crate::group::{Group, TIMEOUT, ask, ask_within, eventually, get, put, put_command};

/// A proxy in front of a member. All connections to the member go through the proxy.
struct Proxy {
    address: String,
    /// Whether the proxy drops all bytes sent to the member.
    drops_inbound: Arc<AtomicBool>,
    streams: Arc<Mutex<Vec<TcpStream>>>,
}

impl Proxy {
    fn before(target: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let (drops_inbound, streams) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Vec::new())));
        let proxy =
            Self { address, drops_inbound: Arc::clone(&drops_inbound), streams: Arc::clone(&streams) };
        std::thread::spawn(move || {
            for outer in listener.incoming() {
                let Ok(outer) = outer else { return };
                let Ok(inner) = TcpStream::connect(&target) else {
                    let _ = outer.shutdown(Shutdown::Both);
                    continue;
                };
                for stream in [&outer, &inner] {
                    stream.set_nodelay(true).expect("set");
                    streams.lock().expect("a list").push(stream.try_clone().expect("a copy"));
                }
                let (back, forth) = (inner.try_clone().expect("a copy"), outer.try_clone().expect("a copy"));
                let drops_inbound = Arc::clone(&drops_inbound);
                std::thread::spawn(move || forward(outer, inner, Some(&drops_inbound)));
                std::thread::spawn(move || forward(back, forth, None));
            }
        });
        proxy
    }

    /// Breaks all connections through the proxy.
    fn break_all(&self) {
        for stream in self.streams.lock().expect("a list").drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, drops_inbound: Option<&AtomicBool>) {
    let mut bytes = [0; 1 << 14];
    while let Ok(count) = from.read(&mut bytes) {
        // Dropped bytes leave a gap, so a connection that has lost bytes is never used again.
        let dropped = drops_inbound.is_some_and(|drops_inbound| drops_inbound.load(SeqCst));
        if count == 0 || (!dropped && to.write_all(&bytes[..count]).is_err()) {
            break;
        }
        if dropped {
            while from.read(&mut bytes).is_ok_and(|count| count > 0) {}
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

/// Starts three members that grant leases, each behind a proxy.
fn behind_proxies() -> (Group, BTreeMap<String, Proxy>) {
    let mut group = Group::prepare(3);
    let before = |(name, address): (&String, &String)| (name.clone(), Proxy::before(address.clone()));
    let proxies: BTreeMap<String, Proxy> = group.peers.iter().map(before).collect();
    let outside = |(name, proxy): (&String, &Proxy)| (name.clone(), proxy.address.clone());
    let outside: BTreeMap<String, String> = proxies.iter().map(outside).collect();
    group.change = Box::new(move |config: &mut Config| {
        config.advertise = Some(outside[&config.name].clone());
        config.peers.clone_from(&outside);
        config.read_lease = Some(Duration::from_millis(60));
    });
    group.start_all();
    (group, proxies)
}

#[test]
#[ignore = "slow"]
fn broken_connections_cost_elections_but_never_cause_a_stale_read() {
    let (group, proxies) = behind_proxies();
    group.leader();
    put(&group.members["a"], "x", "0").expect("written");
    let (stop, acknowledged, leased) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let value = |member: &Member| {
        member.lease_read(|store| {
            let entry = store.get(b"x").expect("it is there");
            std::str::from_utf8(&entry.value).expect("text").parse::<u64>().expect("a number")
        })
    };
    let Ok(MemberAnswer::Session(session)) = ask(&group.members["a"], MemberRequest::OpenSession) else {
        panic!("a session")
    };
    // Writes carry a session stamp, because only stamped commands are forwarded again after a connection
    // breaks.
    let write = |number: u64| MemberRequest::Command {
        stamp: Some(SessionStamp { session, sequence: number, answered_below: number }),
        command: put_command("x", &number.to_string()),
    };
    std::thread::scope(|scope| {
        for member in group.members.values() {
            let (stop, acknowledged, leased) = (&stop, &acknowledged, &leased);
            scope.spawn(move || {
                while !stop.load(SeqCst) {
                    let before = acknowledged.load(SeqCst);
                    if let Some(read) = value(member) {
                        assert!(read >= before, "read {read}, though {before} was acknowledged before");
                        leased.fetch_add(1, SeqCst);
                    }
                    std::thread::sleep(Duration::from_micros(100));
                }
            });
        }
        let (group, stop, acknowledged) = (&group, &stop, &acknowledged);
        scope.spawn(move || {
            // A session serves only one caller, so all writes go through the same member.
            let (mut number, member) = (1, &group.members["a"]);
            while !stop.load(SeqCst) {
                // Each number is sent until it is acknowledged, so that no write takes effect after that of a
                // greater number.
                if ask_within(member, Duration::from_millis(500), write(number)).is_ok() {
                    acknowledged.store(number, SeqCst);
                    number += 1;
                }
            }
        });
        let begun = Instant::now();
        let mut breaks = 0;
        let made_progress = || acknowledged.load(SeqCst) > 0 && leased.load(SeqCst) > 0;
        while begun.elapsed() < if made_progress() { Duration::from_secs(4) } else { TIMEOUT } {
            std::thread::sleep(Duration::from_millis(if breaks % 4 == 0 { 300 } else { 30 }));
            let leader =
                group.members.iter().find(|(_, member)| member.status().member.role == RaftRole::Leader);
            if let Some((name, _)) = leader {
                proxies[name].break_all();
            }
            breaks += 1;
        }
        stop.store(true, SeqCst);
        println!(
            "{breaks} breaks, {} acknowledged, {} reads under a lease, term {}",
            acknowledged.load(SeqCst),
            leased.load(SeqCst),
            group.members["a"].status().member.term
        );
    });
    assert!(acknowledged.load(SeqCst) > 0 && leased.load(SeqCst) > 0, "there was something to see");
    ask(&group.members["a"], write(acknowledged.load(SeqCst) + 2)).expect("the cluster goes on");
}

#[test]
fn a_leader_that_receives_nothing_is_replaced_and_serves_no_stale_read() {
    let (group, proxies) = behind_proxies();
    let leader = group.leader();
    put(&group.members[&leader], "x", "1").expect("written");
    proxies[&leader].drops_inbound.store(true, SeqCst);
    let others: Vec<&Member> =
        group.members.iter().filter(|(name, _)| **name != leader).map(|(_, member)| member).collect();
    eventually("another leader", || {
        others.iter().any(|member| member.status().part == MemberPart::Leader).then_some(())
    });
    put(others[0], "x", "2").expect("the other two go on");
    let stale = group.members[&leader].lease_read(|store| store.get(b"x").expect("there").value);
    assert!(stale.is_none_or(|value| value == "2"));
    let query = |timeout| {
        let query = coterie_core::store::StoreQuery::Range(coterie_core::store::RangeQuery::one("x".into()));
        let query = coterie_core::base::wire::Encode::to_bytes(&query);
        ask_within(
            &group.members[&leader],
            timeout,
            MemberRequest::Query { query, consistency: Consistency::Lease },
        )
    };
    assert!(query(Duration::from_millis(200)).is_err(), "it cannot know");
    proxies[&leader].drops_inbound.store(false, SeqCst);
    proxies[&leader].break_all();
    let read = get(&group.members[&leader], "x", Consistency::Linearizable).expect("it is back");
    assert_eq!(read.as_deref(), Some("2"));
}

#[test]
fn a_silently_partitioned_leader_is_replaced_and_rejoins() {
    let group = Group::start(3);
    let leader = group.leader();
    put(&group.members[&leader], "x", "1").expect("written");
    for name in group.members.keys().filter(|name| **name != leader) {
        group.members[&leader].partition(name);
    }
    let begun = Instant::now();
    let others: Vec<&Member> =
        group.members.iter().filter(|(name, _)| **name != leader).map(|(_, member)| member).collect();
    eventually("another leader", || {
        others.iter().any(|member| member.status().part == MemberPart::Leader).then_some(())
    });
    println!("another leader {:?} after a silent cut", begun.elapsed());
    put(others[0], "x", "2").expect("the other two go on");
    group.members[&leader].heal();
    let read = get(&group.members[&leader], "x", Consistency::Linearizable).expect("it is back");
    assert_eq!(read.as_deref(), Some("2"));
}
