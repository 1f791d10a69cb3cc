//! Members of a replicated store on real sockets and disks, their clients, and a proxy.
//!
//! | Module | Contents |
//! |---|---|
//! | [`node`] | A member: its threads, its data directory and its connections |
//! | [`client`] | A client: sessions, retries, leases, locks and watches |
//! | [`rpc`] | Authenticated connections that carry frames over TCP |
//! | [`proxy`] | A load-balancing proxy for HTTP/1.1 and TCP |
//! | [`descriptors`], [`system`] | Fork safety, and all that differs between operating systems |
//!
//! # Running a member and a client
//!
//! A member without [`peers`](node::Config::peers) forms a cluster of one. The client's calls do not block:
//! each passes its result to a callback.
//!
//! ```
//! use std::sync::mpsc;
//! use std::time::Duration;
//!
//! use coterie_core::store::{CommandOutcome, OperationOutcome, Put, RangeQuery, StoreCommand, StoreQuery};
//! use coterie_net::client::{Client, ClientNetwork, ClientSettings, Endpoints};
//! use coterie_net::node::{Config, Member, SecretSource, StoppedMember};
//! use coterie_net::rpc::Secret;
//!
//! let secret = b"at least sixteen bytes";
//! let directory = tempfile::tempdir()?;
//! let mut config = Config::new("a", directory.path());
//! config.listen = "127.0.0.1:0".to_owned(); // any free port
//! config.secret = SecretSource::Bytes(secret.to_vec());
//! config.segment_bytes = 1 << 16; // small files for the write-ahead log
//! let member = Member::start(&config)?;
//!
//! let endpoints = Endpoints {
//!     addresses: [member.address().to_string()].into_iter().collect(),
//!     cluster: config.cluster.clone(),
//!     stays: false,
//!     directory: None,
//!     secret: Some(Secret::new(secret)),
//!     tls: None,
//! };
//! let network = ClientNetwork::start(endpoints, true)?;
//! let client = Client::new(network, ClientSettings::default());
//! let timeout = Duration::from_secs(10);
//!
//! // A write is acknowledged once a majority of the members has it on disk.
//! let (sender, receiver) = mpsc::channel();
//! let put = StoreCommand::Put(Put::new("color".into(), "blue".into()));
//! client.command(&put, timeout, move |result| drop(sender.send(result)));
//! let written = receiver.recv()??;
//!
//! let (sender, receiver) = mpsc::channel();
//! let get = StoreQuery::Range(RangeQuery::one("color".into()));
//! client.query(&get, timeout, move |result| drop(sender.send(result)));
//! let CommandOutcome::Done(OperationOutcome::Range { entries, .. }) = receiver.recv()??.reply else {
//!     panic!("the query was refused");
//! };
//! assert_eq!(entries[0].value, "blue");
//!
//! // The data outlives the member.
//! client.close(|| {});
//! member.close();
//! assert_eq!(StoppedMember::read(directory.path(), None)?.revision(), written.revision);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # The path of a write
//!
//! The request travels down the left side, and the answer up the right. Each arrow names the type passed on.
//!
//! ```text
//!   client.kv["a"] = "1"                                         revision 7
//!     ▼ StoreCommand                                               ▲ StoreAnswer
//!   client    stamps it, so that it takes effect once            client    finds the pending call
//!     ▼ RequestEnvelope                                            ▲ AnswerEnvelope
//!   rpc       a frame over TCP                                   rpc       a frame over TCP
//!     ▼ MemberRequest                                              ▲ MemberAnswer
//!   node      hands it to the member's thread                    node      finds the connection
//!     ▼ ReplicaRequest                                             ▲ MemberAnswer
//!   replica   passes it to the leader, records the request       replica   finds the pending request
//!     ▼ LogCommand                                                 ▲ EntryOutcome
//!   raft      appends it to the log, sends it to the members     store     changes keys, locks and leases
//!     ▼ RaftRecord                                                 ▲ ReplicaEvent::Apply
//!   wal       writes it and syncs, on each member ─────────────► raft      commits it: a majority has it on disk
//! ```

#![deny(unsafe_code)]

pub mod client;
mod crypto;
pub mod descriptors;
pub mod node;
mod pem;
mod presence;
pub mod proxy;
pub mod rpc;
#[expect(unsafe_code, reason = "system calls without a safe wrapper")]
pub mod system;
