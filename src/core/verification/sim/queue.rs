//! The event queue. Events are totally ordered: first by time, then by the order in which they were pushed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The width of the slot field in a sort key, in bits. From the highest bits to the lowest, a key holds the
/// item's time, the number of items pushed so far, and the item's index in `slots`.
const SLOT_BITS: u32 = 24;
const SLOT_MASK: u128 = (1 << SLOT_BITS) - 1;
/// The maximum length of `soon`, which is searched linearly.
const SOON_MAX: usize = 32;

/// A priority queue of `T`. It sorts only integer keys; the items themselves stay in reusable slots.
pub(super) struct EventQueue<T> {
    /// The keys that are smaller than all keys in `later`, in descending order. This is a fast path, because
    /// most events are messages that arrive before the next timer or fault. In the heap, each such message
    /// would have to be sifted all the way to the top.
    soon: Vec<u128>,
    later: BinaryHeap<Reverse<u128>>,
    slots: Vec<Option<T>>,
    free: Vec<u32>,
    pushed: u64,
}

impl<T> EventQueue<T> {
    pub(super) const fn new() -> Self {
        Self { soon: Vec::new(), later: BinaryHeap::new(), slots: Vec::new(), free: Vec::new(), pushed: 0 }
    }

    /// Schedules `item` at the time `at`, after any other items with the same time.
    #[inline]
    pub(super) fn push(&mut self, at: u64, item: T) {
        let slot = self.free.pop().unwrap_or_else(|| {
            assert!((self.slots.len() as u128) < SLOT_MASK, "more than 16 million events are pending");
            self.slots.push(None);
            (self.slots.len() - 1) as u32
        });
        self.slots[slot as usize] = Some(item);
        self.pushed += 1;
        // With this layout, one integer comparison orders keys by time and then by push count. The count is unique, so
        // the slot never affects the order.
        let key = u128::from(at) << 64 | u128::from(self.pushed << SLOT_BITS | u64::from(slot));
        // All keys in `soon` must stay below all in `later`.
        if self.later.peek().is_some_and(|Reverse(first)| *first < key) {
            return self.later.push(Reverse(key));
        }
        let mut position = self.soon.len();
        self.soon.push(key);
        // Insert the key in descending order, so that `pop` can take the smallest key from the end.
        while position > 0 && self.soon[position - 1] < key {
            self.soon[position] = self.soon[position - 1];
            position -= 1;
        }
        self.soon[position] = key;
        if self.soon.len() > SOON_MAX {
            // Move the greatest key to `later`, so that the keys left in `soon` are still below all keys in `later`.
            self.later.push(Reverse(self.soon.remove(0)));
        }
    }

    /// Returns the next item and its time.
    #[inline]
    pub(super) fn peek(&self) -> Option<(u64, &T)> {
        let key = self.first()?;
        Some(((key >> 64) as u64, self.slots[(key & SLOT_MASK) as usize].as_ref()?))
    }

    /// Returns the time of the next item.
    #[inline]
    pub(super) fn next_at(&self) -> Option<u64> {
        self.first().map(|key| (key >> 64) as u64)
    }

    /// Removes the next item and returns it with its time.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<(u64, T)> {
        let key = self.soon.pop().or_else(|| Some(self.later.pop()?.0))?;
        let slot = (key & SLOT_MASK) as u32;
        self.free.push(slot);
        Some(((key >> 64) as u64, self.slots[slot as usize].take()?))
    }

    /// Returns the number of pending items.
    pub(super) fn len(&self) -> usize {
        self.soon.len() + self.later.len()
    }

    #[inline]
    fn first(&self) -> Option<u128> {
        self.soon.last().copied().or_else(|| Some(self.later.peek()?.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::random::Random;

    #[test]
    fn items_come_by_time_and_then_in_the_order_of_pushing() {
        let mut random = Random::new(1);
        let mut queue = EventQueue::new();
        let mut twin: Vec<(u64, u32)> = Vec::new();
        for number in 0..5_000 {
            let at = random.below(40) + queue.next_at().unwrap_or(0);
            queue.push(at, number);
            twin.push((at, number));
            if random.below(3) == 0 {
                twin.sort_by_key(|&(at, _)| at);
                assert_eq!(queue.pop(), Some(twin.remove(0)));
            }
        }
        twin.sort_by_key(|&(at, _)| at);
        for expected in twin {
            assert_eq!(queue.peek().map(|(at, &item)| (at, item)), Some(expected));
            assert_eq!(queue.pop(), Some(expected));
        }
        assert_eq!((queue.pop(), queue.len()), (None, 0));
        assert!(queue.slots.len() < 5_000, "slots are used again");
    }
}
