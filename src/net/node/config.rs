//! The settings of a member, which are checked before anything is started.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::time::Duration;

use coterie_core::base::wal;
use coterie_core::base::wire::{PROTOCOL_MIN, VERSION};
use coterie_core::raft::{self, InvalidSetting, LeaderLease};
use coterie_core::replica::ReplicaSettings;
use coterie_core::store;
use coterie_macros::Settings;

use crate::rpc::{Pem, Secret, SecretTls, Tls};

/// The settings of a member. Python sets them by the names of the fields.
#[derive(Clone, Debug, Settings)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct Config {
    /// The member's name, unique in its cluster. At most 64 bytes, no control characters.
    pub name: String,
    /// The address at which the member listens for peers and clients: `host:port`. With port 0, the member
    /// picks a free port on its first start and reuses it on later starts. Default `127.0.0.1:7433`.
    pub listen: String,
    /// The address at which other members reach this one, if it differs from `listen`.
    pub advertise: Option<String>,
    /// The names and addresses of all initial members, including this one. They are used only until the
    /// cluster is formed. After that, the log determines the members. If empty, the member forms a cluster
    /// alone. To add this member to an existing cluster, list the members of that cluster.
    pub peers: BTreeMap<String, String>,
    /// Whether the member only joins an existing cluster and never forms one. If it has no log, it waits to be added to
    /// a cluster, and talks to no peer until [`Member::admit_peers`](super::Member::admit_peers) is called.
    pub joins: bool,
    /// The directory for the member's write-ahead log and snapshots. Each member needs its own.
    pub data_dir: PathBuf,
    /// The file to which the member appends the audit trail.
    pub audit: Option<PathBuf>,
    /// The name of the cluster. Default `coterie`.
    pub cluster: String,
    /// The shared secret. Members and clients must prove that they know it.
    pub secret: SecretSource,
    /// An additional secret that is enough on its own to authenticate members and clients over TLS. It lets a
    /// cluster that uses certificates, or no protection at all, migrate to a secret without downtime.
    pub next_secret: Option<SecretSource>,
    /// The certificates for TLS. Without them, a member on a non-loopback address still requires TLS unless
    /// `insecure` is set, and uses its secret to authenticate the connections.
    pub tls: Option<Certificates>,
    /// Whether the member may listen on a non-loopback address without TLS. If it does, anyone who can reach
    /// the port (and knows the secret, if there is one) has access.
    pub insecure: bool,
    /// Whether the member joins a newly formed cluster as a learner, which does not vote.
    pub observer: bool,
    /// How long a follower waits for its leader before it starts an election. Default 300 ms.
    pub election_timeout: Duration,
    /// The leader's heartbeat interval. `None` means a third of `read_lease` if that is set, and 50 ms otherwise.
    pub heartbeat_interval: Option<Duration>,
    /// The length of the leader's lease, which lets the leader's process read without asking other members.
    /// The clocks of the members must not differ in speed by more than 10 %. All members must use the same
    /// value. `None`: no leases.
    pub read_lease: Option<Duration>,
    /// How long a lease in the store outlives its holder's process. With `None`, the lease lasts for its time to
    /// live. Default 30 ms.
    pub grace: Option<Duration>,
    /// The minimum time for which a revision of the store stays readable. `None`: until a client compacts the
    /// history. Default 1 h.
    pub history: Option<Duration>,
    /// The size of the history, in bytes, beyond which old revisions are discarded earlier. It never exceeds an eighth
    /// of the quota, which is also the default.
    pub history_bytes: Option<u64>,
    /// The maximum size of the store, in bytes. This member sets it for the whole cluster while it is the leader. With
    /// `None`, the cluster keeps its current quota, and a new cluster gets 2 GiB.
    pub quota: Option<u64>,
    /// The size of a segment of the write-ahead log, in bytes. Default 64 MiB.
    pub segment_bytes: u64,
    /// The number of log entries after which a snapshot is made. Default 100,000.
    pub snapshot_entries: u64,
    /// The log size, in bytes, that triggers a snapshot even if `snapshot_entries` is not reached. Default 32 MiB.
    pub snapshot_bytes: usize,
    /// The greatest size of the log in memory, in bytes. Beyond it, commands are refused. Default 128 MiB.
    pub log_bytes_max: usize,
    /// The greatest number of connections from clients. Default 4,096.
    pub clients_max: usize,
    /// The greatest number of watches of one client. Default 65,536.
    pub watches_max: usize,
    /// The greatest number of leases of one client. Default 65,536.
    pub leases_max: usize,
    /// The newest format version that this member sends and writes ([`coterie_core::base::wire::VERSION`]).
    /// Default: the version of this build. During an upgrade, set it to the previous version to keep a
    /// rollback possible: the previous build can then read all data.
    pub format_version: u16,
    /// Whether to keep the directory's format, in place of `format_version`, until a command needs a newer one. A new
    /// directory gets the oldest format that members speak. So processes of several releases can take turns to run a
    /// single member. Default false.
    pub upgrades_on_demand: bool,
}

/// The source of the secret that the members and clients of a cluster share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SecretSource {
    /// On loopback, the secret comes from a file, which is shared by all members and clients that the current
    /// user runs on this machine (see [`secrets`](super::secrets)). On other addresses there is no secret,
    /// and certificates authenticate both ends unless `insecure` is set.
    #[default]
    Automatic,
    /// The secret itself, at least 16 bytes.
    Bytes(Vec<u8>),
    /// The contents of this file, without leading and trailing white space. The file is read again for each connection,
    /// and may list further secrets to accept ([`Secret::from_file`]).
    File(PathBuf),
    /// No secret: everyone who can reach the port has access, unless certificates are required.
    None,
}

/// The certificates for TLS. Both ends of a connection present a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificates {
    /// This member's certificate, followed by the intermediate certificates up to the authority.
    pub certificate: Pem,
    /// The private key of the certificate.
    pub key: Pem,
    /// The certificate of the authority that must have signed the other side's certificate, and optionally the
    /// authority's revocation list.
    pub authority: Pem,
}

/// An invalid setting. Nothing was started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {complaint}")]
pub struct ConfigError {
    /// The name of the setting.
    pub setting: &'static str,
    /// The problem and its remedy.
    pub complaint: String,
}

impl From<InvalidSetting> for ConfigError {
    fn from(InvalidSetting { setting, complaint }: InvalidSetting) -> Self {
        Self::new(setting, complaint)
    }
}

impl ConfigError {
    pub(super) fn new(setting: &'static str, complaint: impl Display) -> Self {
        Self { setting, complaint: complaint.to_string() }
    }
}

/// A member's credentials.
pub(super) struct Credentials {
    /// The secret that the other end must prove it knows, whether the connection is plaintext or uses certificates.
    pub(super) secret: Option<Secret>,
    pub(super) tls: Option<Tls>,
    pub(super) secret_tls: Option<SecretTls>,
}

type LoadedSecret = Result<Option<Secret>, ConfigError>;

const NAME_BYTES_MAX: usize = 64;
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 1 << 16..=1 << 32;

impl Config {
    /// Returns the default settings for a member with this name and data directory.
    pub fn new(name: impl Into<String>, data_dir: impl Into<PathBuf>) -> Self {
        let raft = raft::RaftSettings::default();
        let replica = ReplicaSettings::default();
        Self {
            name: name.into(),
            listen: "127.0.0.1:7433".to_owned(),
            advertise: None,
            peers: BTreeMap::new(),
            joins: false,
            data_dir: data_dir.into(),
            audit: None,
            cluster: "coterie".to_owned(),
            secret: SecretSource::Automatic,
            next_secret: None,
            tls: None,
            insecure: false,
            observer: false,
            election_timeout: raft.election_timeout,
            heartbeat_interval: None,
            read_lease: None,
            grace: replica.grace,
            history: replica.history,
            history_bytes: None,
            quota: None,
            segment_bytes: wal::WalSettings::default().segment_bytes,
            snapshot_entries: raft.snapshot_log_entries,
            snapshot_bytes: raft.snapshot_log_bytes,
            log_bytes_max: raft.log_bytes_max,
            clients_max: 4096,
            watches_max: 1 << 16,
            leases_max: 1 << 16,
            format_version: VERSION,
            upgrades_on_demand: false,
        }
    }

    /// Checks the settings. Resolves the address to listen at, and reads the secret and the certificates.
    pub(super) fn check(&self) -> Result<(ReplicaSettings, Credentials), ConfigError> {
        check_name("name", &self.name)?;
        check_name("cluster", &self.cluster)?;
        for (name, address) in &self.peers {
            check_name("peers", name)?;
            check_address("peers", address)?;
        }
        let is_listed = self.peers.is_empty() || self.peers.contains_key(&self.name);
        ensure(is_listed, "peers", format!("must also contain this member, {:?}", self.name))?;
        self.advertise.iter().try_for_each(|address| check_address("advertise", address))?;
        ensure(!self.data_dir.as_os_str().is_empty(), "data_dir", "must name a directory")?;
        ensure(self.clients_max > 0, "clients_max", "must be positive")?;
        ensure(self.watches_max > 0, "watches_max", "must be positive")?;
        ensure(self.leases_max > 0, "leases_max", "must be positive")?;
        let complaint = "has no effect without `history`: leave it out, or give `history` in seconds";
        ensure(self.history_bytes.is_none() || self.history.is_some(), "history_bytes", complaint)?;
        let Self { segment_bytes, format_version: format, .. } = *self;
        ensure(SEGMENT_BYTES.contains(&segment_bytes), "segment_bytes", "must be from 64 KiB to 4 GiB")?;
        ensure(format <= VERSION, "format_version", format!("must be at most {VERSION}, not {format}"))?;
        let complaint = format!(
            "must be at least {PROTOCOL_MIN}, not {format}: leave it out, and the member converts its directory. To \
             stay in format {format}, keep release 0.9.0"
        );
        ensure(format >= PROTOCOL_MIN, "format_version", complaint)?;
        let credentials = self.credentials()?;
        let replica = self.replica();
        replica.check()?;
        Ok((replica, credentials))
    }

    fn credentials(&self) -> Result<Credentials, ConfigError> {
        let loopback = self.is_on_loopback()?;
        let tls = self.tls.as_ref().map(Certificates::load).transpose()?;
        // A single-member cluster dials no peers, so its certificate need not be valid for outgoing connections.
        let dials = self.peers.len() > 1 || self.joins;
        if let Some(Err(error)) = tls.as_ref().filter(|_| dials).map(Tls::check_dialling) {
            return complain("tls", error);
        }
        let secret = self.load_secret("secret", &self.secret, loopback && tls.is_none())?;
        let is_required = !loopback && tls.is_none() && !self.insecure;
        // Without a secret, everyone who can reach the port could read and write all data.
        if is_required && secret.is_none() {
            let remedy = "give certificates with `tls`, or a secret of `coterie secret` with `secret` or in \
                          COTERIE_SECRET; or set `insecure` if everyone who can reach the port may read and \
                          change all data";
            return complain("listen", format!("{} is not on loopback: {remedy}", self.listen));
        }
        // Choose the secret that is enough on its own to authenticate a connection. If the member has
        // certificates, this cannot be `secret`, because the other end then needs both `secret` and a certificate.
        let sufficient = match (&self.next_secret, secret.clone().filter(|_| tls.is_none())) {
            (None, sufficient) => sufficient,
            (Some(next), None) => self.load_secret("next_secret", next, false)?,
            (Some(_), Some(_)) => {
                let complaint = "this member accepts its secret alone already; to change that secret, put a \
                                 line `also-accept: SECRET` into its file";
                return complain("next_secret", complaint);
            }
        };
        let secret_tls = sufficient.map(|secret| SecretTls::new(secret, is_required)).transpose();
        let secret_tls = secret_tls.or_else(|error| complain("secret", format!("gives no TLS: {error}")))?;
        Ok(Credentials { secret, tls, secret_tls })
    }

    /// Like [`SecretSource::load`], but for the member's own secret. Errors refer to `setting`.
    fn load_secret(&self, setting: &'static str, source: &SecretSource, loopback: bool) -> LoadedSecret {
        let secret =
            source.load(&self.cluster, loopback).map_err(|error| ConfigError { setting, ..error })?;
        // Reject a per-user secret. Members need the cluster's secret, from which the per-user secrets are derived.
        let Some(user) = secret.as_ref().and_then(Secret::user) else { return Ok(secret) };
        complain(setting, format!("is the named secret of {user:?}; members need the cluster's own"))
    }

    fn replica(&self) -> ReplicaSettings {
        let lease = self.read_lease.map(|length| LeaderLease { length, drift: length / 10 });
        // Heartbeats renew the lease. With three heartbeats per lease, losing one does not let the lease expire.
        let heartbeat =
            self.read_lease.map_or(raft::RaftSettings::default().heartbeat_interval, |length| length / 3);
        let raft = raft::RaftSettings {
            cluster: cluster_id(&self.cluster),
            election_timeout: self.election_timeout,
            heartbeat_interval: self.heartbeat_interval.unwrap_or(heartbeat),
            lease,
            snapshot_log_entries: self.snapshot_entries,
            snapshot_log_bytes: self.snapshot_bytes,
            log_bytes_max: self.log_bytes_max,
            // Leave room for the header that names the caller. A member prepends this header even to a
            // command of the maximum size.
            entry_bytes_max: raft::RaftSettings::ENTRY_BYTES_MAX + store::CALLER_BYTES_MAX,
            ..raft::RaftSettings::default()
        };
        let semantics = self.format_version.min(store::SEMANTICS);
        let Self { grace, history, .. } = *self;
        ReplicaSettings {
            raft,
            grace,
            history,
            semantics,
            semantics_min: PROTOCOL_MIN,
            ..ReplicaSettings::default()
        }
    }

    fn is_on_loopback(&self) -> Result<bool, ConfigError> {
        check_address("listen", &self.listen)?;
        let unresolved = |error| ConfigError::new("listen", format!("{}: {error}", self.listen));
        let mut addresses = self.listen.to_socket_addrs().map_err(unresolved)?;
        // A host name may resolve to several addresses, and the listener may bind to any of them.
        Ok(addresses.len() > 0 && addresses.all(|address| address.ip().is_loopback()))
    }
}

/// Returns the id that identifies a cluster in write-ahead logs. It is a hash of the cluster's name.
pub(super) fn cluster_id(name: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name.as_bytes())
}

impl SecretSource {
    /// Returns the secret, if there is one.
    pub fn load(&self, cluster: &str, loopback: bool) -> LoadedSecret {
        let bytes = match self {
            Self::None => return Ok(None),
            Self::Automatic if !loopback => return Ok(None),
            Self::Automatic => super::secrets::of_this_user(cluster)?,
            Self::Bytes(bytes) => bytes.clone(),
            Self::File(path) => {
                return Secret::from_file(path).map(Some).or_else(|why| complain("secret", why));
            }
        };
        let least = Secret::BYTES_MIN;
        ensure(bytes.len() >= least, "secret", format!("must have at least {least} bytes"))?;
        Ok(Some(Secret::new(&bytes)))
    }
}

impl Certificates {
    /// Reads the certificates and the key.
    pub fn load(&self) -> Result<Tls, ConfigError> {
        Tls::new(&self.certificate, &self.key, &self.authority).or_else(|error| complain("tls", error))
    }
}

fn check_name(setting: &'static str, name: &str) -> Result<(), ConfigError> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
    let complaint = format!("{name:?} must have 1 to {NAME_BYTES_MAX} bytes and no control characters");
    ensure(is_valid, setting, complaint)
}

fn check_address(setting: &'static str, address: &str) -> Result<(), ConfigError> {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    ensure(!host.is_empty() && port.parse::<u16>().is_ok(), setting, format!("{address:?} must be host:port"))
}

/// Returns an error about `setting`, unless the condition holds.
pub(super) fn ensure(holds: bool, setting: &'static str, why: impl Display) -> Result<(), ConfigError> {
    if holds { Ok(()) } else { complain(setting, why) }
}

fn complain<T>(setting: &'static str, complaint: impl Display) -> Result<T, ConfigError> {
    Err(ConfigError::new(setting, complaint))
}
