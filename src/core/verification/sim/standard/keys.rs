//! The replicated state of the standard simulation: for each key, the number of the last operation that wrote it.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::super::host::SimulatedHost;
use crate::base::id::NodeId;
use crate::base::protocol::{Application, Protocol};
use crate::base::random::Random;
use crate::raft::{Entries, Position, Raft, RaftEvent, RaftRequest, RunPayload, Snapshot, SnapshotId};

/// A command that writes its own operation number to `key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutKey {
    /// The number of the operation, which is also the value that it writes.
    pub operation: u64,
    /// The number of the key.
    pub key: u64,
}

impl PutKey {
    /// Encodes the command for the log.
    pub fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.operation.to_le_bytes());
        bytes[8..].copy_from_slice(&self.key.to_le_bytes());
        bytes
    }

    /// Decodes a command from the log.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (operation, key) = bytes.split_first_chunk::<8>()?;
        let key = key.first_chunk::<8>()?;
        Some(Self { operation: u64::from_le_bytes(*operation), key: u64::from_le_bytes(*key) })
    }
}

/// Holds the replicated state (the number of the last write to each key) and the snapshots on disk.
#[derive(Clone, Debug, Default)]
pub struct KeyWrites {
    id: NodeId,
    values: BTreeMap<u64, u64>,
    applied: Position,
    snapshots: KeySnapshots,
}

/// The disk of a [`KeyWrites`]: complete and partial snapshots.
type KeySnapshots = BTreeMap<SnapshotId, Vec<u8>>;

impl KeyWrites {
    fn apply(&mut self, entries: &Entries) {
        for run in entries.runs() {
            if let RunPayload::Commands(batch) = &run.payload {
                let puts = batch.iter().filter_map(PutKey::from_bytes);
                self.values.extend(puts.map(|put| (put.key, put.operation)));
            }
        }
        self.applied = entries.last().unwrap_or(self.applied);
    }

    fn restore(&mut self, snapshot: &Snapshot) {
        let bytes = self.snapshots.get(&snapshot.id).map_or(&[][..], Vec::as_slice);
        let puts = bytes.as_chunks::<16>().0.iter().filter_map(|put| PutKey::from_bytes(put));
        self.values = puts.map(|put| (put.key, put.operation)).collect();
        self.applied = snapshot.id.last;
    }

    fn make_snapshot(&mut self) -> RaftRequest {
        let puts = self.values.iter().map(|(&key, &operation)| PutKey { operation, key });
        let bytes: Vec<u8> = puts.flat_map(PutKey::to_bytes).collect();
        let length = bytes.len() as u64;
        self.snapshots.insert(SnapshotId { last: self.applied, by: self.id }, bytes);
        RaftRequest::Snapshotted { last: self.applied.index, length }
    }
}

impl Application<Raft> for KeyWrites {
    fn hear(&mut self, event: RaftEvent) -> Vec<RaftRequest> {
        match event {
            RaftEvent::Committed(entries) => self.apply(&entries),
            RaftEvent::Restore(snapshot) | RaftEvent::Install(snapshot) => self.restore(&snapshot),
            RaftEvent::MakeSnapshot => return vec![self.make_snapshot()],
            RaftEvent::Write { snapshot, offset, data } => {
                let stored = self.snapshots.entry(snapshot.id).or_default();
                // Ignore a chunk that is a duplicate or would leave a gap. The reply gives the offset from
                // which to continue.
                if offset == stored.len() as u64 {
                    stored.extend_from_slice(&data);
                }
                return vec![RaftRequest::Written { snapshot: snapshot.id, offset: stored.len() as u64 }];
            }
            RaftEvent::Read { snapshot, offset, length, to } => {
                let range = offset as usize..offset.saturating_add(length) as usize;
                let chunk = self.snapshots.get(&snapshot).and_then(|bytes| bytes.get(range));
                return vec![RaftRequest::Chunk {
                    snapshot,
                    offset,
                    to,
                    data: chunk.map(Bytes::copy_from_slice),
                }];
            }
            RaftEvent::Discard(snapshot) => _ = self.snapshots.remove(&snapshot),
            _ => {}
        }
        Vec::new()
    }
}

impl<P: Protocol> SimulatedHost<P> for KeyWrites
where
    Self: Application<P>,
{
    type Disk = KeySnapshots;

    fn open(id: NodeId, snapshots: KeySnapshots) -> Self {
        Self { id, snapshots, ..Self::default() }
    }

    fn crash(self, _random: &mut Random) -> KeySnapshots {
        // In this simulation, snapshots become durable immediately, so a crash loses none.
        self.snapshots
    }
}
