//! Stores a member's snapshots. Like the write-ahead log, they survive a crash.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::raft::{Position, Snapshot, SnapshotId};

/// Holds complete snapshots and the chunks of incoming ones. The store acts as a disk whose writes are
/// immediately durable. This matters because [`Snapshotted`](crate::raft::RaftRequest::Snapshotted) and
/// [`Written`](crate::raft::RaftRequest::Written) may only report durable data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStore {
    finished: BTreeMap<SnapshotId, Bytes>,
    /// The incoming snapshots. Each holds the bytes received so far, from the start and without gaps.
    arriving: BTreeMap<SnapshotId, Vec<u8>>,
}

impl SnapshotStore {
    /// Creates an empty store.
    pub const fn new() -> Self {
        Self { finished: BTreeMap::new(), arriving: BTreeMap::new() }
    }

    /// Stores a complete snapshot.
    pub fn put(&mut self, id: SnapshotId, bytes: Bytes) {
        self.finished.insert(id, bytes);
    }

    /// Stores a chunk of a snapshot. Returns how many contiguous bytes are stored, counted from the start.
    /// The chunk is ignored if it would leave a gap, extends past the snapshot's end, or holds no new bytes.
    pub fn write(&mut self, snapshot: &Snapshot, offset: u64, data: &[u8]) -> u64 {
        if let Some(whole) = self.finished.get(&snapshot.id) {
            return whole.len() as u64;
        }
        let arriving = self.arriving.entry(snapshot.id).or_default();
        let there = arriving.len() as u64;
        // The offset comes from another member, and may be any number.
        let end = offset.saturating_add(data.len() as u64);
        if offset <= there && there < end && end <= snapshot.length {
            arriving.extend_from_slice(&data[(there - offset) as usize..]);
        }
        arriving.len() as u64
    }

    /// Returns a snapshot, if it is complete and has the expected length.
    pub fn finished(&mut self, snapshot: &Snapshot) -> Option<Bytes> {
        if self.arriving.get(&snapshot.id).is_some_and(|part| part.len() as u64 == snapshot.length) {
            let whole = self.arriving.remove(&snapshot.id).unwrap_or_default();
            self.finished.insert(snapshot.id, whole.into());
        }
        self.finished.get(&snapshot.id).filter(|bytes| bytes.len() as u64 == snapshot.length).cloned()
    }

    /// Returns up to `length` bytes of a snapshot from `offset` on; `None` if the snapshot or the offset does
    /// not exist.
    pub fn read(&self, id: SnapshotId, offset: u64, length: u64) -> Option<Bytes> {
        let whole = self.finished.get(&id)?;
        let start = usize::try_from(offset).ok().filter(|start| *start <= whole.len())?;
        let end = start.saturating_add(usize::try_from(length).unwrap_or(usize::MAX)).min(whole.len());
        Some(whole.slice(start..end))
    }

    /// Deletes a snapshot.
    pub fn discard(&mut self, id: SnapshotId) {
        self.finished.remove(&id);
        self.arriving.remove(&id);
    }

    /// Deletes all snapshots that end before the entry at `last`.
    pub fn discard_before(&mut self, last: Position) {
        self.finished.retain(|id, _| id.last >= last);
        self.arriving.retain(|id, _| id.last >= last);
    }

    /// Deletes the chunks of incoming snapshots that end before the entry at `last`.
    pub fn discard_parts_before(&mut self, last: Position) {
        self.arriving.retain(|id, _| id.last >= last);
    }

    /// The ids of the complete snapshots.
    pub fn names(&self) -> impl Iterator<Item = SnapshotId> {
        self.finished.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::id::NodeId;
    use crate::raft::Membership;

    fn snapshot(length: u64) -> Snapshot {
        let id = SnapshotId { last: Position { term: 2, index: 9 }, by: NodeId(1) };
        Snapshot { id, membership: (0, Arc::new(Membership::default())), length }
    }

    #[test]
    fn duplicate_and_out_of_order_chunks_do_not_damage_a_snapshot() {
        let mut snapshots = SnapshotStore::new();
        let snapshot = snapshot(6);
        assert_eq!(snapshots.write(&snapshot, 2, b"cd"), 0, "a gap");
        assert_eq!(snapshots.write(&snapshot, 0, b"abc"), 3);
        assert_eq!(snapshots.write(&snapshot, 0, b"ab"), 3);
        assert_eq!(snapshots.write(&snapshot, 2, b"cdefg"), 3, "beyond the end");
        assert_eq!(snapshots.write(&snapshot, u64::MAX, b"x"), 3);
        assert_eq!(snapshots.finished(&snapshot), None);
        assert_eq!(snapshots.write(&snapshot, 2, b"cdef"), 6);
        assert_eq!(snapshots.finished(&snapshot), Some(Bytes::from_static(b"abcdef")));
        assert_eq!(snapshots.write(&snapshot, 0, b"xxxxxx"), 6, "a complete snapshot does not change");
        assert_eq!(snapshots.read(snapshot.id, 4, 100), Some(Bytes::from_static(b"ef")));
        assert_eq!(snapshots.read(snapshot.id, 7, 1), None);
        snapshots.discard(snapshot.id);
        assert_eq!(snapshots.read(snapshot.id, 0, 1), None);
    }
}
