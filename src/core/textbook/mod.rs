//! Small protocols, for teaching and first experiments. Each is a pure state machine in a few hundred lines.
pub mod commit;
pub mod election;
pub mod gossip;
pub mod ledger;
pub mod paxos;
pub mod replication;
