//! The send queue of a connection.
//!
//! Small messages overtake large ones. A client's commands stay in order, but read requests and lease renewals
//! overtake them. Log entries stay in order, but heartbeats and votes overtake them. A large message is sent in parts.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::Bytes;
use coterie_core::base::wire::frame;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;

use super::{Counters, PART};
use crate::system::locked;

/// The priority of a message, which selects its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The message is sent before all bulk data.
    Urgent,
    /// The message is sent when nothing urgent is queued. Bulk messages keep their order among themselves.
    Bulk,
}

/// A bounded queue of bytes to send.
#[derive(Debug, Default)]
pub struct OutgoingBytes {
    queue: Mutex<OutgoingQueue>,
    wakeup: Notify,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct OutgoingQueue {
    urgent: Vec<u8>,
    /// Bulk messages, grouped into blocks of whole messages. Urgent messages may be sent between blocks.
    bulk: VecDeque<BulkBlock>,
    bulk_bytes: usize,
    /// The unsent bytes of the block that is being sent in parts.
    large_bytes: usize,
    /// An empty buffer for the next block.
    spare: Vec<u8>,
    closed: bool,
}

/// A buffer is reused only if its capacity is at most this many bytes.
const KEPT_MAX: usize = 4 << 20;
/// Bulk messages are appended to a block until it holds this many bytes.
const BLOCK_BYTES: usize = 64 << 10;
/// The size of the parts of a large block, in bytes.
const PART_BYTES: usize = 16 << 10;

impl OutgoingBytes {
    /// Returns an empty queue. It accepts messages until it holds more than `bytes_max` bytes, so the last
    /// message may exceed the bound.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Appends the output of `write`, unless the queue is full or closed. Returns whether it was appended.
    pub fn push(&self, priority: Priority, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.enqueue(|OutgoingQueue { urgent, bulk, bulk_bytes, spare, .. }| {
            if priority == Priority::Urgent {
                return write(urgent);
            }
            // Small messages share a block, so that one system call sends them all.
            if bulk.back().is_none_or(|block| block.len() >= BLOCK_BYTES || !block.tail.is_empty()) {
                bulk.push_back(BulkBlock { bytes: std::mem::take(spare), tail: Bytes::new() });
            }
            if let Some(block) = bulk.back_mut() {
                let before = block.len();
                write(&mut block.bytes);
                *bulk_bytes += block.len() - before;
            }
        })
    }

    /// Like [`OutgoingBytes::push`], for a bulk message made of `head` followed by `tail`. `tail` is not
    /// copied, because other queues may hold the same bytes.
    pub fn push_shared(&self, head: Vec<u8>, tail: Bytes) -> bool {
        self.enqueue(|queue| {
            queue.bulk_bytes += head.len() + tail.len();
            queue.bulk.push_back(BulkBlock { bytes: head, tail });
        })
    }

    fn enqueue(&self, add: impl FnOnce(&mut OutgoingQueue)) -> bool {
        let mut queue = locked(&self.queue);
        if queue.closed || queue.urgent.len() + queue.bulk_bytes > self.bytes_max {
            return false;
        }
        add(&mut queue);
        drop(queue);
        self.wakeup.notify_one();
        true
    }

    /// Returns the number of queued bytes.
    pub fn bytes(&self) -> usize {
        let queue = locked(&self.queue);
        queue.urgent.len() + queue.bulk_bytes + queue.large_bytes
    }

    /// Closes the queue: the queued bytes are still sent, and then the connection ends.
    pub fn close(&self) {
        locked(&self.queue).closed = true;
        self.wakeup.notify_one();
    }

    /// Discards the queued bytes, because their connection has ended.
    pub fn clear(&self) {
        let mut queue = locked(&self.queue);
        queue.urgent.clear();
        queue.bulk.clear();
        queue.bulk_bytes = 0;
        queue.large_bytes = 0;
    }

    /// Writes queued bytes to `out` until the queue is closed or the connection fails. Large messages are split
    /// into frames of `version`, so that urgent messages can overtake them.
    pub async fn run(
        &self,
        out: &mut (impl AsyncWrite + Unpin),
        version: u16,
        counters: &Counters,
    ) -> std::io::Result<()> {
        let mut bytes = Vec::new();
        let mut large = LargeBlock::default();
        loop {
            bytes.clear();
            // Free a large buffer, so that one large message does not hold memory until the connection ends.
            if bytes.capacity() > KEPT_MAX {
                bytes = Vec::new();
            }
            let closed = self.take(&mut bytes, version, &mut large);
            if !bytes.is_empty() {
                out.write_all(&bytes).await?;
                // Without a flush, TLS may keep the last bytes in its buffer.
                out.flush().await?;
                Counters::add(&counters.bytes_sent, bytes.len());
            } else if closed {
                return out.shutdown().await;
            } else {
                // `Notify` keeps one permit, so a message that was pushed since `take` is not missed.
                self.wakeup.notified().await;
            }
        }
    }

    /// Fills `into`, which must be empty, with the next bytes to send. Urgent messages come first, followed
    /// by a block of bulk data or the next part of `large`. Returns whether the queue is closed.
    fn take(&self, into: &mut Vec<u8>, version: u16, large: &mut LargeBlock) -> bool {
        let mut queue = locked(&self.queue);
        std::mem::swap(&mut queue.urgent, into);
        // Skip bulk data if there are many urgent bytes to send. Also skip it while `large` has unsent parts,
        // so that bulk messages stay in order.
        if into.len() < BLOCK_BYTES
            && large.is_sent()
            && let Some(mut block) = queue.bulk.pop_front()
        {
            queue.bulk_bytes -= block.len();
            // Split a block only if its last message is larger than `PART_BYTES`. A block accepts no more messages
            // once it reaches `BLOCK_BYTES`, so any excess over `BLOCK_BYTES` belongs to the last message.
            if block.len() >= BLOCK_BYTES + PART_BYTES {
                *large = LargeBlock { block, sent: 0 };
            } else {
                if into.is_empty() {
                    std::mem::swap(into, &mut block.bytes);
                } else {
                    into.append(&mut block.bytes);
                }
                into.extend_from_slice(&block.tail);
                queue.spare = block.bytes;
            }
        }
        queue.large_bytes = (large.block.len() - large.sent).saturating_sub(PART_BYTES);
        let closed = queue.closed;
        drop(queue);
        // Copy and checksum the part outside the lock, so that `push` is not blocked meanwhile.
        if !large.is_sent() {
            large.write_part(version, into);
        }
        closed
    }

    /// Whether the queue was closed.
    pub fn is_closed(&self) -> bool {
        locked(&self.queue).closed
    }
}

/// A sequence of whole messages. `tail` may hold the end of the last message, and may be shared with other queues.
#[derive(Debug, Default)]
struct BulkBlock {
    bytes: Vec<u8>,
    tail: Bytes,
}

impl BulkBlock {
    const fn len(&self) -> usize {
        self.bytes.len() + self.tail.len()
    }
}

/// A block of bulk data that is sent in parts.
#[derive(Default)]
struct LargeBlock {
    block: BulkBlock,
    /// The number of bytes that were sent.
    sent: usize,
}

impl LargeBlock {
    const fn is_sent(&self) -> bool {
        self.sent == self.block.len()
    }

    /// Appends the next part to `into`, as a frame.
    fn write_part(&mut self, version: u16, into: &mut Vec<u8>) {
        let BulkBlock { bytes, tail } = &self.block;
        let split = bytes.len();
        let end = self.block.len().min(self.sent + PART_BYTES);
        frame::write_in(version, PART, 0, into, |payload| {
            payload.extend_from_slice(&bytes[self.sent.min(split)..end.min(split)]);
            payload.extend_from_slice(&tail[self.sent.saturating_sub(split)..end.saturating_sub(split)]);
        });
        self.sent = end;
        if self.is_sent() {
            // Free the block at once, because it may be large.
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coterie_core::base::wire::VERSION;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::rpc::FrameReader;

    #[tokio::test]
    async fn urgent_messages_pass_bulk_messages_that_keep_their_order() {
        let queue = OutgoingBytes::new(1 << 30);
        for letter in *b"abc" {
            queue.push(Priority::Bulk, |out| out.resize(out.len() + BLOCK_BYTES, letter));
        }
        let (mut near, mut far) = tokio::io::duplex(1 << 10);
        let counters = Counters::default();
        let sends = async { queue.run(&mut near, VERSION, &counters).await.expect("open") };
        let reads = async {
            let mut bytes = vec![0; BLOCK_BYTES / 2];
            far.read_exact(&mut bytes).await.expect("half of the first message");
            queue.push(Priority::Urgent, |out| out.push(b'!'));
            queue.close();
            far.read_to_end(&mut bytes).await.expect("the rest");
            bytes
        };
        let ((), mut bytes) = tokio::join!(sends, reads);
        assert_eq!(bytes.remove(BLOCK_BYTES), b'!');
        assert!(bytes.is_sorted());
        assert_eq!(bytes.len(), 3 * BLOCK_BYTES);
    }

    #[tokio::test]
    async fn urgent_messages_pass_the_rest_of_a_large_one() {
        const LARGE: usize = 1 << 20;
        let queue = OutgoingBytes::new(1 << 30);
        let write = |priority, kind, bytes: usize| {
            queue.push(priority, |out| {
                frame::write(kind, 0, out, |payload| payload.resize(payload.len() + bytes, kind));
            });
        };
        write(Priority::Bulk, 11, LARGE);
        write(Priority::Bulk, 12, 1);
        let (mut near, far) = tokio::io::duplex(1 << 10);
        let counters = Counters::default();
        let sends = async { queue.run(&mut near, VERSION, &counters).await.expect("open") };
        let reads = async {
            let mut frames = FrameReader::new(far, LARGE, VERSION);
            let mut kinds = Vec::new();
            while frames.fill(Duration::from_secs(60), &counters).await.is_ok() {
                if kinds.is_empty() {
                    write(Priority::Urgent, 13, 1);
                    queue.close();
                }
                while let Some(frame) = frames.take().expect("frames") {
                    assert!(frame.payload.iter().all(|byte| *byte == frame.kind));
                    kinds.push((frame.kind, frame.payload.len()));
                }
            }
            kinds
        };
        let ((), kinds) = tokio::join!(sends, reads);
        assert_eq!(kinds, [(13, 1), (11, LARGE), (12, 1)]);
    }
}
