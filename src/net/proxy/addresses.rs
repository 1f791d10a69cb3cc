//! The IP addresses behind a balancer's backends. The rest of the proxy treats each address of a host name as
//! a separate backend.
//!
//! The balancer chooses a host name, and this module then chooses one of that name's addresses. It hashes the request's
//! key if the balancer uses keys, and otherwise picks the least busy address. Backends are numbered by slot: in this
//! module, slot `2 * n` is the balancer's slot `n`, and slot `2 * n + 1` is the resolved address with index `n`.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coterie_core::balance::{BackendIndex, RequestOutcome};
use socket2::{Domain, Socket, Type};
use tokio::net::lookup_host;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::endpoints::{authority, within};
use super::idle::with_descriptor;
use super::{Choice, Chooser, locked};

/// Maps each host name to the result of its last successful lookup. All routes share the map, so it survives a reload.
pub(super) type Names = Mutex<BTreeMap<Arc<str>, Vec<IpAddr>>>;

pub(super) struct Addresses {
    pub(super) chooser: Arc<dyn Chooser>,
    names: Arc<Names>,
    hosts: Mutex<Vec<Host>>,
}

/// One address of a name.
struct Host {
    /// The host name that this address belongs to, with the name's slot in the balancer.
    name: Choice,
    /// The host name combined with this IP address, as in `web:80@10.0.0.1`.
    address: Arc<str>,
    /// Whether the name still resolves to this address. If not, the entry is reused once its last request has ended.
    is_listed: bool,
    open: u32,
    /// A counter that orders the addresses by when they were last chosen, for round robin.
    turn: u64,
}

impl Host {
    fn belongs_to(&self, name: &Arc<str>) -> bool {
        self.is_listed && Arc::ptr_eq(&self.name.1, name)
    }
}

/// Returns the cookie value that pins a session to the backend at `address`. All proxies compute the same value.
pub(super) fn session_id(address: &str) -> u64 {
    xxh3_64(address.as_bytes())
}

impl Addresses {
    pub(super) fn new(chooser: Arc<dyn Chooser>, names: Arc<Names>) -> Self {
        Self { chooser, names, hosts: Mutex::default() }
    }

    /// Like [`Chooser::pick`], but returns one of the host name's addresses, or the name itself if it is unresolved.
    pub(super) fn pick(&self, key: &str, exclude: &[BackendIndex], ejected: bool) -> Result<Choice, String> {
        let mut hosts = locked(&self.hosts);
        let mut excluded: Vec<_> =
            exclude.iter().filter(|slot| *slot % 2 == 0).map(|slot| slot / 2).collect();
        let is_allowed = |index: usize| !exclude.contains(&(2 * index as BackendIndex + 1));
        // The balancer must skip a host name if all of its addresses are excluded.
        for host in exclude.iter().filter(|slot| *slot % 2 == 1).map(|slot| &hosts[*slot as usize / 2]) {
            let is_left =
                |(index, other): (usize, &Host)| other.belongs_to(&host.name.1) && is_allowed(index);
            if host.is_listed && !hosts.iter().enumerate().any(is_left) {
                excluded.push(host.name.0);
            }
        }
        let (slot, name) = self.chooser.pick(key, &excluded, ejected)?;
        let turn = hosts.iter().map(|host| host.turn).max().unwrap_or(0) + 1;
        let own =
            hosts.iter_mut().enumerate().filter(|(index, host)| host.belongs_to(&name) && is_allowed(*index));
        let chosen = if self.chooser.uses_keys() {
            // Rendezvous hashing: a key moves only if its address is removed, or if it maps to a newly added one.
            own.min_by_key(|(_, host)| xxh3_64_with_seed(key.as_bytes(), session_id(&host.address)))
        } else {
            own.min_by_key(|(_, host)| (host.open, host.turn))
        };
        let Some((index, host)) = chosen else { return Ok((2 * slot, name)) };
        host.open += 1;
        host.turn = turn;
        Ok((2 * index as BackendIndex + 1, Arc::clone(&host.address)))
    }

    pub(super) fn done(&self, slot: BackendIndex, outcome: RequestOutcome) {
        let mut own = slot / 2;
        if slot % 2 == 1 {
            let host = &mut locked(&self.hosts)[own as usize];
            host.open -= 1;
            own = host.name.0;
        }
        self.chooser.done(own, outcome);
    }

    /// Like [`Chooser::is_backup`], but also for the addresses of a host name.
    pub(super) fn is_backup(&self, slot: BackendIndex) -> bool {
        let own = if slot % 2 == 1 { locked(&self.hosts)[slot as usize / 2].name.0 } else { slot / 2 };
        self.chooser.is_backup(own)
    }

    /// Returns the backends in service. Also forgets the addresses of any host names that were removed.
    pub(super) fn all(&self) -> Vec<Choice> {
        let names = self.chooser.addresses();
        let mut hosts = locked(&self.hosts);
        for host in hosts.iter_mut() {
            host.is_listed = names.iter().any(|(_, name)| host.belongs_to(name));
        }
        let listed = (0..).zip(hosts.iter()).filter(|(_, host)| host.is_listed);
        let mut all: Vec<_> =
            listed.map(|(index, host)| (2 * index + 1, Arc::clone(&host.address))).collect();
        let others = names.into_iter().filter(|(_, name)| !hosts.iter().any(|host| host.belongs_to(name)));
        all.extend(others.map(|(slot, address)| (2 * slot, address)));
        all
    }

    /// Returns each of the balancer's backends with its slots: those of its addresses, or else its own.
    pub(super) fn by_name(&self) -> Vec<(Arc<str>, Vec<BackendIndex>)> {
        let names = self.chooser.addresses();
        let hosts = locked(&self.hosts);
        let with_slots = |(slot, name): Choice| {
            let own = (0..).zip(hosts.iter()).filter(|(_, host)| host.belongs_to(&name));
            let slots: Vec<_> = own.map(|(index, _)| 2 * index + 1).collect();
            (name, if slots.is_empty() { vec![2 * slot] } else { slots })
        };
        names.into_iter().map(with_slots).collect()
    }

    /// Looks up the addresses of a backend's host name. If the lookup fails, the name keeps its previous
    /// addresses.
    pub(super) async fn look_up(&self, name: &Choice, limit: Duration) -> io::Result<()> {
        // Resolvers may report a lack of descriptors as an unknown name, so first make sure that one is free.
        drop(with_descriptor(|| Socket::new(Domain::IPV4, Type::DGRAM, None)));
        let resolved =
            within(limit, "the name was not resolved in time", lookup_host(authority(&name.1))).await?;
        locked(&self.names).insert(Arc::clone(&name.1), resolved.map(|address| address.ip()).collect());
        if self.follow(name) { Ok(()) } else { Err(io::Error::other("the name has no address")) }
    }

    /// Updates a host name's entries from its last successful lookup. Returns false if it has no addresses yet.
    pub(super) fn follow(&self, (slot, name): &Choice) -> bool {
        let pinned = |ip: &IpAddr| format!("{}@{ip}", name.trim_end_matches('/'));
        let resolved: Vec<_> = locked(&self.names).get(name).into_iter().flatten().map(pinned).collect();
        if resolved.is_empty() {
            return false;
        }
        let mut hosts = locked(&self.hosts);
        for host in hosts.iter_mut().filter(|host| host.belongs_to(name)) {
            host.is_listed = resolved.iter().any(|address| **address == *host.address);
        }
        for address in resolved {
            if !hosts.iter().any(|host| host.belongs_to(name) && *host.address == *address) {
                let name = (*slot, Arc::clone(name));
                let new = Host { name, address: address.into(), is_listed: true, open: 0, turn: 0 };
                match hosts.iter_mut().find(|host| !host.is_listed && host.open == 0) {
                    Some(unused) => *unused = new,
                    None => hosts.push(new),
                }
            }
        }
        true
    }
}
