//! The handshake, by which two ends identify and authenticate each other.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::wire::{CLIENT_MIN, Decode, Encode, Malformed, PROTOCOL_MIN, VERSION, WireReader};
use coterie_core::replica::ConnectionTerms;
use coterie_macros::Wire;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::secret::USER;
use super::stream::ByteStream;
use super::tls::explained;
use super::{HANDSHAKE_TIMEOUT, NetworkStream, Secret, random_bytes};

/// The kind of process at one end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub enum ConnectionParty {
    /// A member of the cluster, or a process that wants to become one.
    #[tag(1)]
    Peer,
    /// A client.
    #[tag(2)]
    Client,
}

/// The first message that each end sends. It holds the sender's identity and the members that the sender knows.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct Hello {
    /// Whether this end is a member or a client.
    pub party: ConnectionParty,
    /// The name of the cluster that this end belongs to, or wants to reach.
    pub cluster: String,
    /// The member's id, or 0 for a client.
    pub id: NodeId,
    /// The name of the member or the client.
    pub name: String,
    /// The address at which other members reach this one; empty for a client.
    pub address: String,
    /// Whether the member belongs to a cluster that is formed already.
    pub formed: bool,
    /// Whether the member will be a learner (a non-voting member) when a new cluster is formed. For a client: see
    /// [`Hello::is_auxiliary`].
    pub observes: bool,
    /// The members that this end knows, including itself.
    pub members: Vec<KnownMember>,
}

/// The result of a successful handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agreement {
    /// The hello of the other end.
    pub hello: Hello,
    /// The protocol version of frames in both directions. It is the newest version that both ends support.
    pub version: u16,
    /// What the end of the connection says about a client.
    pub terms: ConnectionTerms,
    /// The [identity](coterie_core::store::Store::identity) of the accepting end's cluster. It is 0 if that member has
    /// not learned it yet.
    pub identity: u64,
}

/// A member's name and address. They are used to find the member, and to tell it apart from a process that
/// was started from a copy of the member's directory.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct KnownMember {
    /// The member's id.
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// The address at which the member listens.
    pub address: String,
    /// The number of times that the member had been started when it announced this entry. An entry with a
    /// higher count is newer.
    pub life: u64,
}

/// Returns the fingerprint of the backup that a member was restored from. It is the upper half of an even id,
/// so members can compare their backups using the ids in the handshake. Returns `None` for an odd id, which
/// means that the member began with an empty directory or was restored by an earlier release.
pub(crate) const fn backup_of(id: NodeId) -> Option<u64> {
    if id.0 & 1 == 0 { Some(id.0 >> 32) } else { None }
}

/// The reason for refusing a connection. The refusing end sends it to the other end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Wire)]
pub enum HandshakeRefusal {
    /// The end that refuses belongs to another cluster.
    #[error("the two ends belong to different clusters")]
    #[tag(1)]
    OtherCluster,
    /// There is no version that both ends know.
    #[error(
        "the formats differ, and the refusing end speaks {min} to {max}. Upgrade each client of a release before 0.10.0. \
         If a member is too old, stop all members, and start them on this release without `format_version`"
    )]
    #[tag(2)]
    Version {
        /// The oldest version that the refusing end knows.
        min: u16,
        /// The newest version that the refusing end knows.
        max: u16,
    },
    /// The proof that an end knows the secret is missing or wrong.
    #[error(
        "the secret differs from the cluster's: pass it as `secret`; `connect(url)` reads COTERIE_SECRET except on loopback"
    )]
    #[tag(3)]
    Secret,
    /// Another member has this name.
    #[error("another member, with id {id}, has the name {name} already")]
    #[tag(4)]
    NameTaken {
        /// The name.
        name: String,
        /// The member that has it.
        id: NodeId,
    },
    /// The end that refuses has too many connections.
    #[error(
        "the refusing end has no room for another connection: clients_max, or its limit of open files, is reached"
    )]
    #[tag(5)]
    Full,
    /// The end that refuses is about to stop.
    #[error("the refusing end is about to stop")]
    #[tag(6)]
    Stopping,
    /// Roles are enabled, and the other end is trying to connect as a member with a client's certificate.
    #[error(
        "roles are on, and the name in this certificate is not that of a member: give the member a certificate with \
         its own name, and add it to the cluster"
    )]
    #[tag(7)]
    NoMember,
}

/// Why a connection could not be made.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The network has failed.
    #[error("{}", explained(.0))]
    Network(#[from] io::Error),
    /// The handshake timed out.
    #[error("the other end did not complete the handshake in time")]
    TooSlow,
    /// The other end does not use Coterie's protocol.
    #[error("the other end does not use Coterie's protocol: {0}")]
    Garbage(&'static str),
    /// The other end requires TLS, and this end has sent plain text.
    #[error("the other end requires TLS: give `tls` if the members have certificates, and else `secret`")]
    Encrypted,
    /// The other end requires certificates, and this end has only a secret.
    #[error("the other end requires TLS: give `tls`")]
    NoCertificate,
    /// The other end belongs to a cluster that has the expected name, but another identity.
    #[error("another cluster answers there")]
    OtherIdentity,
    /// The other end refuses the connection.
    #[error("the other end refused the connection: {0}")]
    ByPeer(HandshakeRefusal),
    /// This end refuses the connection.
    #[error("this end refused the connection: {0}")]
    Here(HandshakeRefusal),
}

impl HandshakeError {
    /// Whether the settings of the two ends are incompatible, so that dialling again would not help.
    pub fn is_permanent(&self) -> bool {
        use HandshakeRefusal::{NameTaken, NoMember, OtherCluster, Secret, Version};
        match self {
            Self::Here(refusal) | Self::ByPeer(refusal) => {
                matches!(refusal, Secret | OtherCluster | Version { .. } | NoMember | NameTaken { .. })
            }
            // TLS reports rejected certificates, at either end, as errors of these kinds.
            Self::Network(error) => {
                matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData)
            }
            Self::Encrypted | Self::NoCertificate => true,
            Self::TooSlow | Self::Garbage(_) | Self::OtherIdentity => false,
        }
    }
}

/// The first bytes of each handshake message. They are the same in all versions, because both older and newer builds
/// must understand them.
const MAGIC: &[u8; 8] = b"coterie\x01";
/// The first two bytes that a TLS server sends to a client that does not use TLS. 21 is the record type of an
/// alert, and 3 is always the first byte of the version (RFC 8446, section 5.1).
const TLS_ALERT: &[u8] = &[21, 3];
/// The maximum length of a handshake message (a hello or a verdict), in bytes.
const PART_MAX: usize = 256 << 10;
/// The encoding version of handshake messages. Later builds may only append fields to a message.
const ENCODING: u16 = 1;
const CHALLENGE: usize = 32;

const DIALS: &str = "coterie: dials";
const ACCEPTS: &str = "coterie: accepts";

/// A hello as it is sent on the wire, with the supported protocol versions and a random challenge.
#[derive(Wire)]
struct WireHello {
    version_min: u16,
    version_max: u16,
    /// Whether this end proves that it knows the secret, and requires the same of the other end.
    proves: bool,
    challenge: Bytes,
    hello: Hello,
    tail: HelloTail,
}

/// The last fields of a hello. Four unused flags are sent with them, because 0.11.0 expects this layout.
#[derive(Default)]
struct HelloTail {
    /// See [`NetworkStream::route`].
    route: Option<u32>,
    identity: u64,
}

impl Encode for HelloTail {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend([1, 1, 1]);
        self.route.encode(out);
        out.push(1);
        self.identity.encode(out);
    }
}

impl Decode for HelloTail {
    const SIZE_MIN: usize = 0;

    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        let mut read = || -> Result<Self, Malformed> {
            for _ in 0..3 {
                bool::decode(input)?;
            }
            let route = Option::decode(input)?;
            bool::decode(input)?;
            Ok(Self { route, identity: u64::decode(input)? })
        };
        // The hello of an old release ends early. It must still decode, so that its sender learns why it is refused.
        Ok(read().unwrap_or_default())
    }
}

/// The last handshake message that each end sends. It holds the sender's proof of the secret, or its reason to refuse.
#[derive(Wire)]
struct HandshakeVerdict {
    proof: Bytes,
    refusal: Option<HandshakeRefusal>,
}

/// Performs the dialling end's handshake. `version` is the newest version that this end knows.
pub async fn dial_in(
    stream: &mut NetworkStream,
    hello: &Hello,
    version: u16,
    secret: Option<&Secret>,
) -> Result<Agreement, HandshakeError> {
    let handshake = async {
        let route = stream.route();
        let mut ours = WireHello::new(hello.clone(), version, secret, route)?;
        if let Some(user) = secret.and_then(Secret::user) {
            // The accepting end derives the user's secret from this name. The name cannot be altered in
            // transit, because the proof is computed over the whole hello.
            ours.hello.name = format!("{USER}{user}");
        }
        let ours = ours.to_bytes();
        send(stream.io(), &ours).await?;
        let theirs = receive(stream.io()).await?;
        let opening: WireHello = decode(theirs.clone())?;
        // Each hello holds a fresh challenge, so a recorded proof is useless on another connection. The proofs
        // cover the raw bytes of the hellos, because a hello may have fields that this build does not know.
        let binding = stream.binding()?;
        let said = &transcript(&ours, &theirs, binding.as_ref());
        let refusal = opening.refusal(&hello.cluster, version, secret);
        // Send the proof even when this end refuses, so that the other end can also determine the reason for the
        // refusal.
        let proof = secret.map_or_else(Bytes::new, |secret| secret.prove(DIALS, said));
        send(stream.io(), &HandshakeVerdict { proof, refusal: refusal.clone() }.to_bytes()).await?;
        if let Some(refusal) = refusal {
            return Err(HandshakeError::Here(refusal));
        }
        let verdict: HandshakeVerdict = decode(receive(stream.io()).await?)?;
        // The accepting end must also prove that it knows the secret, because any process could be on that port.
        let is_proved = secret.is_none_or(|secret| secret.verify(ACCEPTS, said, &verdict.proof));
        match verdict.refusal {
            None if is_proved => Ok(opening.agree(version, route)),
            None => Err(HandshakeError::Here(HandshakeRefusal::Secret)),
            // `NameTaken` makes a new member shut down, so believe it only if it comes with a proof of the
            // secret. Skip this check if there is no channel binding, because refusals then never carry a proof.
            Some(HandshakeRefusal::NameTaken { .. }) if binding.is_some() && !is_proved => {
                Err(HandshakeError::Here(HandshakeRefusal::Secret))
            }
            Some(refusal) => Err(HandshakeError::ByPeer(refusal)),
        }
    };
    in_time(HANDSHAKE_TIMEOUT, handshake).await
}

/// Performs the accepting end's handshake; the caller must limit its duration. Once the other end has proved that it
/// knows the secret, `judge` is called with that end's hello and the newest version that both ends know. `judge` may
/// return a reason to refuse the connection.
pub(crate) async fn accept(
    stream: &mut NetworkStream,
    (hello, identity): (&Hello, u64),
    version: u16,
    secret: Option<&Secret>,
    judge: impl FnOnce(&Hello, u16) -> Option<HandshakeRefusal>,
) -> Result<Agreement, HandshakeError> {
    let theirs = receive(stream.io()).await?;
    let opening: WireHello = decode(theirs.clone())?;
    // A client that has a per-user secret proves that it knows that secret. Derive the expected per-user
    // secret from the cluster's secret.
    let mut accepted = secret.map_or_default(Secret::accepted);
    if let Some(user) = opening.hello.user() {
        accepted = accepted.iter().map(|secret| Secret::new(secret.named(user).as_bytes())).collect();
    }
    let hello_refusal = opening.refusal(&hello.cluster, version, secret);
    // If this end refuses the other end's hello, omit the members and their addresses from the reply. An end
    // with the wrong secret still receives that list, because its proof arrives only after this reply.
    let shown = if hello_refusal.is_some() { hello.anonymous() } else { hello.clone() };
    let route = stream.route();
    let mut ours = WireHello::new(shown, version, secret, route)?;
    ours.tail.identity = identity;
    let ours = ours.to_bytes();
    send(stream.io(), &ours).await?;
    let binding = stream.binding()?;
    let said = &transcript(&theirs, &ours, binding.as_ref());
    let their_verdict: HandshakeVerdict = decode(receive(stream.io()).await?)?;
    let proved = accepted.iter().find(|secret| secret.verify(DIALS, said, &their_verdict.proof));
    let unproved = secret.filter(|_| proved.is_none());
    // Call `judge` last, so that its refusals, such as `NameTaken`, are revealed only to an end that knows the secret.
    let refusal = hello_refusal
        .or_else(|| unproved.map(|_| HandshakeRefusal::Secret))
        .or_else(|| judge(&opening.hello, version.min(opening.version_max)));
    // Send no proof to an end that lacks the secret, because that end could use the proof to test guesses.
    // Attach a proof to a refusal only if there is a channel binding. On an unencrypted connection, a relay
    // could remove the refusal and keep the proof.
    let proof = match proved {
        Some(secret) if refusal.is_none() || binding.is_some() => secret.prove(ACCEPTS, said),
        _ => Bytes::new(),
    };
    send(stream.io(), &HandshakeVerdict { proof, refusal: refusal.clone() }.to_bytes()).await?;
    match (refusal, their_verdict.refusal) {
        (Some(refusal), _) => Err(HandshakeError::Here(refusal)),
        (None, Some(refusal)) => Err(HandshakeError::ByPeer(refusal)),
        (None, None) => Ok(opening.agree(version, route)),
    }
}

/// Returns the bytes that the proofs cover. A proof made without a channel binding is never valid on a
/// connection that has one.
fn transcript<'a>(dialling: &'a [u8], accepting: &'a [u8], binding: Option<&'a [u8; 32]>) -> Vec<&'a [u8]> {
    [dialling, accepting].into_iter().chain(binding.map(<[u8; 32]>::as_slice)).collect()
}

impl WireHello {
    fn new(hello: Hello, version: u16, secret: Option<&Secret>, route: Option<u32>) -> io::Result<Self> {
        Ok(Self {
            version_min: PROTOCOL_MIN,
            version_max: version,
            proves: secret.is_some(),
            challenge: Bytes::copy_from_slice(&random_bytes::<CHALLENGE>()?),
            hello,
            tail: HelloTail { route, identity: 0 },
        })
    }

    /// Returns a reason to refuse the other end based on its hello alone, if there is one.
    fn refusal(&self, cluster: &str, version: u16, secret: Option<&Secret>) -> Option<HandshakeRefusal> {
        if self.hello.party == ConnectionParty::Client && self.version_max < CLIENT_MIN {
            return Some(HandshakeRefusal::Version { min: CLIENT_MIN, max: VERSION });
        }
        if self.version_max < PROTOCOL_MIN || self.version_min > version {
            return Some(HandshakeRefusal::Version { min: PROTOCOL_MIN, max: version });
        }
        if self.hello.cluster != cluster {
            return Some(HandshakeRefusal::OtherCluster);
        }
        // Refuse if only one end has a secret: an end with a secret must never skip authentication.
        (self.proves != secret.is_some() || self.challenge.len() != CHALLENGE)
            .then_some(HandshakeRefusal::Secret)
    }

    fn agree(self, version: u16, route: Option<u32>) -> Agreement {
        Agreement {
            hello: self.hello,
            version: version.min(self.version_max),
            identity: self.tail.identity,
            terms: ConnectionTerms { is_direct: route.is_some() && route == self.tail.route },
        }
    }
}

impl Hello {
    /// Returns the user name of a client that has a per-user secret. The name is authenticated only if the
    /// accepting end has a secret.
    pub fn user(&self) -> Option<&str> {
        self.name.strip_prefix(USER).filter(|_| self.party == ConnectionParty::Client)
    }

    /// Whether this connection does not count as a client. It is that of an operator's tool, or a client's lifeline,
    /// which only shows that the client's process still runs.
    pub fn is_auxiliary(&self) -> bool {
        self.party == ConnectionParty::Client && self.observes
    }

    /// Returns a copy of this hello without `members` and `address`, to send to an unauthenticated end.
    fn anonymous(&self) -> Self {
        Self { members: Vec::new(), address: String::new(), ..self.clone() }
    }
}

/// Runs a step of a handshake, and fails if it takes longer than `timeout`.
pub(crate) async fn in_time<T, E: Into<HandshakeError>>(
    timeout: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, HandshakeError> {
    tokio::time::timeout(timeout, step).await.map_err(|_| HandshakeError::TooSlow)?.map_err(Into::into)
}

async fn send(stream: &mut dyn ByteStream, part: &[u8]) -> io::Result<()> {
    let length = (part.len() as u32).to_le_bytes();
    let checksum = crc32c::crc32c(part).to_le_bytes();
    stream.write_all(&[MAGIC.as_slice(), &length, &checksum, part].concat()).await?;
    // Flush, because TLS may hold the bytes in its buffer while the other end waits for them.
    stream.flush().await
}

async fn receive(stream: &mut dyn ByteStream) -> Result<Bytes, HandshakeError> {
    // Stop reading at the first byte that differs from `MAGIC`. A reply in another protocol may be shorter than
    // `MAGIC`, so waiting for all the bytes could hang.
    let mut magic = [0; MAGIC.len()];
    let mut read = 0;
    while read < magic.len() && magic[..read] == MAGIC[..read] {
        match stream.read(&mut magic[read..]).await? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            more => read += more,
        }
    }
    if magic.starts_with(TLS_ALERT) {
        return Err(HandshakeError::Encrypted);
    }
    let ensure = |holds: bool, why| if holds { Ok(()) } else { Err(HandshakeError::Garbage(why)) };
    ensure(magic == *MAGIC, "its handshake has an unknown beginning")?;
    let length = stream.read_u32_le().await? as usize;
    let checksum = stream.read_u32_le().await?;
    // The other end is not authenticated yet, so limit how much memory it can make this end allocate.
    ensure(length <= PART_MAX, "its handshake is too long")?;
    // Grow the buffer as bytes arrive, so that a bogus length cannot cause an allocation by itself.
    let mut part = Vec::new();
    if stream.take(length as u64).read_to_end(&mut part).await? < length {
        return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
    }
    ensure(crc32c::crc32c(&part) == checksum, "its handshake is damaged")?;
    Ok(part.into())
}

/// Decodes a handshake message, and ignores any fields that a later build has appended.
fn decode<T: Decode>(part: Bytes) -> Result<T, HandshakeError> {
    T::decode(&mut WireReader::new(part, ENCODING)).map_err(|error| HandshakeError::Garbage(error.what))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    async fn connection() -> (NetworkStream, NetworkStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let near = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("it listens");
        (NetworkStream::Plain(near), NetworkStream::Plain(listener.accept().await.expect("a connection").0))
    }

    fn hello(name: &str) -> Hello {
        let id = NodeId(1);
        let cluster = "ours".to_owned();
        let name = name.to_owned();
        let party = ConnectionParty::Peer;
        let address = "here:1".to_owned();
        let members = vec![KnownMember { id, name: name.clone(), address: address.clone(), life: 1 }];
        Hello { party, cluster, id, name, address, formed: false, observes: false, members }
    }

    type Outcome = Result<Agreement, HandshakeError>;

    /// Runs a handshake and returns each end's result. `dialler` is the dialling end's hello. The accepting end is "b".
    async fn meet(
        dialler: &Hello,
        versions: [u16; 2],
        secrets: [Option<&str>; 2],
        refusal: Option<HandshakeRefusal>,
    ) -> [Outcome; 2] {
        let [dials, accepts] = secrets.map(|words| Some(Secret::new(words?.as_bytes())));
        let (mut left, mut right) = connection().await;
        let acceptor = hello("b");
        let dialling = dial_in(&mut left, dialler, versions[0], dials.as_ref());
        let accepting = accept(&mut right, (&acceptor, 7), versions[1], accepts.as_ref(), |_, _| refusal);
        tokio::join!(dialling, accepting).into()
    }

    fn why(outcome: Outcome) -> String {
        outcome.expect_err("a refusal").to_string()
    }

    #[tokio::test]
    async fn ends_with_the_same_cluster_and_secret_exchange_hellos() {
        for secret in [None, Some("a secret")] {
            let ends = meet(&hello("a"), [VERSION; 2], [secret; 2], None).await;
            for (end, (other, identity)) in ends.into_iter().zip([("b", 7), ("a", 0)]) {
                let agreed = end.expect("welcome");
                assert_eq!(agreed.identity, identity);
                assert_eq!(
                    (agreed.hello, agreed.version, agreed.terms.may_hold()),
                    (hello(other), VERSION, true)
                );
            }
        }
    }

    #[tokio::test]
    async fn both_ends_speak_the_newest_version_that_both_know() {
        let newer = VERSION + 3;
        let older = VERSION + 1;
        for versions in [[newer, older], [older, newer]] {
            let outcomes = meet(&hello("a"), versions, [None; 2], None).await;
            assert_eq!(outcomes.map(|outcome| outcome.expect("welcome").version), [older; 2]);
        }
    }

    #[tokio::test]
    async fn an_older_end_is_refused_with_the_way_to_upgrade() {
        let [dialled, accepted] = meet(&hello("a"), [PROTOCOL_MIN - 1, VERSION], [None; 2], None).await;
        assert!(dialled.is_err() && why(accepted).contains("stop all members"));
        let [dialled, accepted] = meet(&hello("a"), [VERSION, PROTOCOL_MIN - 1], [None; 2], None).await;
        assert!(accepted.is_err() && why(dialled).contains("stop all members"));
    }

    #[tokio::test]
    async fn a_member_in_any_format_serves_clients_of_the_last_release_and_refuses_older_ones() {
        let client = Hello { party: ConnectionParty::Client, ..hello("a") };
        for format in PROTOCOL_MIN..=VERSION {
            assert!(meet(&client, [CLIENT_MIN, format], [None; 2], None).await.iter().all(Result::is_ok));
            for outcome in meet(&client, [CLIENT_MIN - 1, format], [None; 2], None).await {
                assert!(outcome.as_ref().is_err_and(HandshakeError::is_permanent));
                assert!(why(outcome).contains("Upgrade each client of a release before 0.10.0"));
            }
        }
    }

    #[test]
    fn a_hello_ends_as_the_last_release_expects() {
        let tail = HelloTail { route: Some(5), identity: 7 }.to_bytes();
        assert_eq!(tail[..], [1, 1, 1, 1, 5, 0, 0, 0, 1, 7, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[tokio::test]
    async fn both_ends_learn_the_reason_for_a_refusal() {
        let other = Hello { cluster: "theirs".to_owned(), ..hello("a") };
        let reasons = meet(&other, [VERSION; 2], [None; 2], None).await.map(why);
        let expected = "this end refused the connection: the two ends belong to different clusters";
        assert_eq!(reasons, [expected; 2]);
        let reasons = meet(&hello("a"), [VERSION; 2], [Some("wrong"), Some("right")], None).await.map(why);
        let refused = |end| format!("{end} refused the connection: {}", HandshakeRefusal::Secret);
        assert_eq!(reasons, ["the other end", "this end"].map(refused));
        let taken = HandshakeRefusal::NameTaken { name: "a".to_owned(), id: NodeId(7) };
        let [dialled, _] = meet(&hello("a"), [VERSION; 2], [Some("right"); 2], Some(taken)).await;
        let reason = "another member, with id 7, has the name a already";
        assert_eq!(why(dialled), format!("the other end refused the connection: {reason}"));
    }

    #[tokio::test]
    async fn an_end_without_a_secret_does_not_learn_the_members() {
        let reasons = meet(&hello("a"), [VERSION; 2], [None, Some("right")], None).await.map(why);
        let expected = format!("this end refused the connection: {}", HandshakeRefusal::Secret);
        assert_eq!(reasons, [expected.as_str(); 2]);
        assert!(hello("b").anonymous().members.is_empty());
    }

    #[tokio::test]
    async fn garbage_a_lie_about_a_length_and_silence_are_refused() {
        use HandshakeError::{Garbage, Network, TooSlow};
        let outcome = async |said: &[u8], ends: bool| {
            let (mut left, mut right) = connection().await;
            left.io().write_all(said).await.expect("room");
            if ends {
                left.io().shutdown().await.expect("an end");
            }
            let own = hello("b");
            in_time(Duration::from_millis(100), accept(&mut right, (&own, 7), VERSION, None, |_, _| None))
                .await
        };
        assert_matches!(outcome(b"GET / HTTP/1.1\r\n\r\n", false).await, Err(Garbage(_)));
        assert_matches!(outcome(b"coterie\x01\xff\xff\xff\xff\0\0\0\0", false).await, Err(Garbage(_)));
        assert_matches!(outcome(b"coterie\x01\x01\0\0\0\0\0\0\0x", false).await, Err(Garbage(_)));
        assert_matches!(outcome(b"coterie\x01\x09\0\0\0\0\0\0\0x", true).await, Err(Network(_)));
        assert_matches!(outcome(b"coterie\x01\x09\0\0\0", false).await, Err(TooSlow));
        assert_matches!(outcome(b"", false).await, Err(TooSlow));
    }

    #[test]
    fn the_short_hello_of_the_first_release_is_refused_for_its_format() {
        let ours = WireHello::new(hello("a"), 1, None, Some(7)).expect("random bytes");
        let mut sent = ours.to_bytes();
        sent.truncate(sent.len() - 17);
        let refusal = decode::<WireHello>(sent).expect("a hello").refusal(&ours.hello.cluster, VERSION, None);
        assert_eq!(refusal, Some(HandshakeRefusal::Version { min: PROTOCOL_MIN, max: VERSION }));
    }
}
