//! All decoders. A decoder must accept only canonical encodings, and use memory in proportion to its input.

use bolero::TypeGenerator;
use bytes::Bytes;
use coterie_core::base::wire::value::WireValue;
use coterie_core::{raft, replica, store};
use fuzz::{Edit, all, assert_canonical, corrupt};

/// Bytes to read.
#[derive(Clone, Debug, TypeGenerator)]
enum Input {
    /// Random bytes.
    Raw(#[generator(bolero::produce::<Vec<u8>>().with().len(0usize..300))] Vec<u8>),
    /// One of the examples, with edits.
    Corrupted(u16, #[generator(bolero::produce::<Vec<Edit>>().with().len(0usize..5))] Vec<Edit>),
}

impl Input {
    fn bytes(&self) -> Bytes {
        match self {
            Self::Raw(bytes) => Bytes::copy_from_slice(bytes),
            Self::Corrupted(which, edits) => {
                let mut bytes = all()[usize::from(*which) % all().len()].to_vec();
                corrupt(&mut bytes, edits);
                bytes.into()
            }
        }
    }
}

macro_rules! decoders {
    ($($name:ident: $($type:ty),+;)*) => {$(
        #[test]
        fn $name() {
            bolero::check!().with_type::<Input>().for_each(|input| {
                let bytes = input.bytes();
                $(assert_canonical::<$type>(&bytes);)+
            });
        }
    )*};
}

decoders! {
    messages_between_members: raft::RaftMessage, replica::ReplicaMessage, Vec<raft::RaftMessage>;
    stored_records: raft::RaftRecord, raft::Entries, raft::CommandBatch, raft::Membership, raft::Snapshot;
    python_values: WireValue, Vec<(WireValue, WireValue)>, Option<Box<WireValue>>;
    client_requests_and_replies: replica::asks::RequestEnvelope, replica::asks::AnswerEnvelope, Vec<replica::asks::RequestEnvelope>;
    sessions_and_their_results: replica::SessionTable, replica::EntryOutcome;
    store_commands_and_queries: store::StoreCommand, store::StoreQuery, Vec<store::StoreOperation>;
    store_answers: store::StoreAnswer, store::CommandOutcome, Vec<store::KeyEvent>, store::LeaseTerms;
}

/// Log entries have their own encoding: a kind, followed by bytes for the state machine.
#[test]
fn entries_of_a_replica() {
    bolero::check!().with_type::<Input>().for_each(|input| {
        let bytes = input.bytes();
        if let Some(command) = replica::LogCommand::decode(&bytes) {
            let mut written = Vec::new();
            command.encode(&mut written);
            assert_eq!(written, bytes, "{command:?}");
        }
    });
}
