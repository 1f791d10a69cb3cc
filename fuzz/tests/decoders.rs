//! All decoders. What a decoder accepts must be the only way to write that value, and reading must not take
//! more memory than necessary.

use bolero::TypeGenerator;
use bytes::Bytes;
use coterie_core::base::wire::value::WireValue;
use coterie_core::{raft, replica, store};
use fuzz::{Edit, all, corrupt, one_way_to_write_it};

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
                $(one_way_to_write_it::<$type>(&bytes);)+
            });
        }
    )*};
}

decoders! {
    what_members_say_to_each_other: raft::RaftMessage, replica::ReplicaMessage, Vec<raft::RaftMessage>;
    what_a_member_writes_down: raft::RaftRecord, raft::Entries, raft::CommandBatch, raft::Membership, raft::Snapshot;
    values_of_python: WireValue, Vec<(WireValue, WireValue)>, Option<Box<WireValue>>;
    what_clients_and_members_say: replica::asks::RequestEnvelope, replica::asks::AnswerEnvelope, Vec<replica::asks::RequestEnvelope>;
    what_a_replica_keeps: replica::SessionTable, replica::EntryAnswer;
    what_a_store_is_asked: store::StoreCommand, store::StoreQuery, Vec<store::StoreOperation>;
    what_a_store_answers: store::StoreAnswer, store::CommandAnswer, Vec<store::KeyEvent>, store::LeaseTerms;
}

/// Log entries have an encoding of their own: a kind, and then bytes that belong to the machine.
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
