//! Ketama: places keys exactly as libmemcached does, so that different clients of the same cache agree.
//!
//! Points are 32-bit little-endian words of MD5 digests. A key's hash is the first word of its digest. The variants
//! differ in how many points a server gets and in how its name is written. `Pylibmc` also uses a different hash.

use super::points::{Placed, Points};
use super::{
    Deferred, Ring, RingError, RingKey, RingNode, SIZE_MAX, admit_all, check_weight, first_distinct, md5,
    position, refuse_duplicates,
};

/// The memcached client whose placement rules the ring follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    /// Each server gets 100 points, one per digest. If any weight is not 1, this variant behaves like
    /// `KetamaWeighted`.
    Ketama,
    /// A server of average weight gets 40 MD5 digests, and each digest yields four points on the ring.
    KetamaWeighted,
    /// Like `KetamaWeighted`, but formats server names as the Java client `SpyMemcached` does.
    Spy,
    /// Like `Ketama`, but hashes keys with libmemcached's default hash. Points use that hash too, unless the servers
    /// have weights.
    Pylibmc,
}

/// A ring of memcached servers with libmemcached's placement.
#[derive(Clone, Debug)]
pub struct Ketama {
    nodes: Vec<RingNode>,
    points: Deferred<Points>,
    variant: Variant,
}

/// memcached's default port, which libmemcached omits from a server's name.
const DEFAULT_PORT: &str = "11211";
const UNWEIGHTED_POINTS: usize = 100;
const POINTS_OF_AVERAGE: f32 = 160.0;
const POINTS_OF_DIGEST: usize = 4;

impl Ketama {
    /// Returns a ring of these servers, named `host:port`. Without a port, memcached's default port applies.
    pub fn new(nodes: Vec<RingNode>, variant: Variant) -> Result<Self, RingError> {
        admit_all(&nodes)?;
        // Different names may mean the same server, such as `cache` and `cache:11211`.
        refuse_duplicates(nodes.iter().map(|node| (host_and_port(&node.name), &node.name)).collect())?;
        check_size(nodes.len())?;
        let ring = Self { nodes, points: Deferred::default(), variant };
        ring.points();
        Ok(ring)
    }

    #[inline]
    fn points(&self) -> &Points {
        self.points.get(|| place(&self.nodes, self.variant))
    }

    fn hash(&self, key: RingKey<'_>) -> u64 {
        spread(match self.variant {
            Variant::Pylibmc => key.with_text(one_at_a_time),
            _ => key.with_text(md5::digest)[0],
        })
    }
}

impl Variant {
    fn server(self, name: &str) -> String {
        let (host, port) = host_and_port(name);
        match self {
            Self::Spy => format!("/{host}:{port}"),
            _ if port == DEFAULT_PORT => host.to_owned(),
            _ => format!("{host}:{port}"),
        }
    }
}

fn host_and_port(name: &str) -> (&str, &str) {
    // An IPv6 address contains colons itself; its port follows a closing bracket.
    let split = name.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
    split.unwrap_or((name, DEFAULT_PORT))
}

fn check_size(servers: usize) -> Result<(), RingError> {
    let points = servers as f64 * f64::from(POINTS_OF_AVERAGE);
    if points <= SIZE_MAX as f64 { Ok(()) } else { Err(RingError::TooManyPoints(points)) }
}

/// Returns the points of all nodes.
///
/// A node's point count depends on its share of the total weight. A change to one node may therefore change another
/// node's point count, so all points are placed again after each change.
fn place(nodes: &[RingNode], variant: Variant) -> Points {
    let unweighted = matches!(variant, Variant::Ketama | Variant::Pylibmc)
        && nodes.iter().all(|node| node.weight.to_bits() == 1.0f64.to_bits());
    // Compute shares in single precision, as libmemcached does. The precision matters: 50 equal servers get
    // 39 digests each in single precision, but 40 in double precision.
    let total = nodes.iter().map(|node| node.weight).sum::<f64>() as f32;
    let mut placed = Vec::with_capacity(nodes.len() * POINTS_OF_AVERAGE as usize);
    for (node, owner) in nodes.iter().zip(0..) {
        let server = variant.server(&node.name);
        let (digests, words) = if unweighted {
            (UNWEIGHTED_POINTS, 1)
        } else {
            let share = node.weight as f32 / total;
            let digests = share * POINTS_OF_AVERAGE / POINTS_OF_DIGEST as f32 * nodes.len() as f32;
            ((f64::from(digests) + 1e-10).floor() as usize, POINTS_OF_DIGEST)
        };
        let texts: Vec<String> = (0..digests).map(|i| format!("{server}-{i}")).collect();
        let point = |hash: u32| Placed { high: spread(hash), low: 0, owner };
        if unweighted && variant == Variant::Pylibmc {
            placed.extend(texts.iter().map(|text| point(one_at_a_time(text.as_bytes()))));
        } else {
            let keys: Vec<RingKey<'_>> = texts.iter().map(|text| RingKey::Text(text.as_bytes())).collect();
            md5::each_digest(&keys, |_, digest| placed.extend(digest[..words].iter().copied().map(point)));
        }
    }
    Points::new(placed, nodes)
}

/// Maps a 32-bit hash onto the 64-bit circle. Points and keys use the same mapping, which preserves their order.
const fn spread(value: u32) -> u64 {
    ((value as u64) << 32) | 0xffff_ffff
}

/// Bob Jenkins's one-at-a-time hash. libmemcached reads the bytes as `char`, which is signed on x86.
fn one_at_a_time(bytes: &[u8]) -> u32 {
    let add_shifted = |value: u32, bits: u32| value.wrapping_add(value << bits);
    let mixed = bytes.iter().fold(0, |value: u32, &byte| {
        let value = add_shifted(value.wrapping_add(byte as i8 as u32), 10);
        value ^ (value >> 6)
    });
    let value = add_shifted(mixed, 3);
    add_shifted(value ^ (value >> 11), 15)
}

impl Ring for Ketama {
    fn nodes(&self) -> &[RingNode] {
        &self.nodes
    }

    fn owner(&self, key: RingKey<'_>) -> Option<u32> {
        let points = self.points();
        (points.len() > 0).then(|| points.owner(self.hash(key), 0))
    }

    fn owners(&self, keys: &[RingKey<'_>], out: &mut [u32]) {
        let points = self.points();
        if points.len() > 0 && self.variant == Variant::Pylibmc {
            keys.iter().zip(out).for_each(|(key, owner)| *owner = points.owner(self.hash(*key), 0));
        } else if points.len() > 0 {
            md5::each_digest(keys, |i, digest| out[i] = points.owner(spread(digest[0]), 0));
        }
    }

    fn several(&self, key: RingKey<'_>, count: usize) -> Vec<u32> {
        first_distinct(self.points().walk(self.hash(key), 0), self.nodes.len(), count)
    }

    fn shares(&self) -> Vec<f64> {
        self.points().shares(self.nodes.len())
    }

    fn slices(&self, count: u32) -> Vec<u32> {
        self.points().slices(count)
    }

    fn insert(&mut self, node: RingNode) -> Result<(), RingError> {
        check_weight(&node)?;
        check_size(self.nodes.len() + 1)?;
        let server = host_and_port(&node.name);
        if self
            .nodes
            .iter()
            .any(|other| other.name.starts_with(server.0) && host_and_port(&other.name) == server)
        {
            return Err(RingError::DuplicateName(node.name));
        }
        self.nodes.push(node);
        self.points.take();
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<u32, RingError> {
        let owner = position(&self.nodes, name)?;
        self.nodes.remove(owner);
        self.points.take();
        Ok(owner as u32)
    }
}
