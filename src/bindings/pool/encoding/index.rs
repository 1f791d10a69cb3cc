//! A list of Python objects that finds an object's position by its identity.
#![forbid(unsafe_code)]

use hashbrown::HashTable;
use pyo3::prelude::*;

/// Up to this many objects are searched one by one, which is faster than hashing.
const SEARCHED_MAX: usize = 32;

/// The index keeps its objects alive, so that no address is used twice.
#[derive(Default)]
pub(in super::super) struct ObjectIndex {
    objects: Vec<Py<PyAny>>,
    /// The addresses and positions of the first objects. The others are added by the next search.
    table: HashTable<(usize, usize)>,
}

impl ObjectIndex {
    /// Adds an object, and returns its position.
    #[inline]
    pub(in super::super) fn push(&mut self, object: Bound<'_, PyAny>) -> usize {
        self.objects.push(object.unbind());
        self.objects.len() - 1
    }

    #[inline]
    pub(in super::super) fn find(&mut self, object: &Bound<'_, PyAny>) -> Option<usize> {
        if self.objects.len() <= SEARCHED_MAX {
            return self.objects.iter().position(|each| each.is(object));
        }
        self.look_up(object.as_ptr().addr())
    }

    fn look_up(&mut self, address: usize) -> Option<usize> {
        let rehash = |&(address, _): &(usize, usize)| hash(address);
        for (position, object) in self.objects.iter().enumerate().skip(self.table.len()) {
            let entry = (object.as_ptr().addr(), position);
            self.table.insert_unique(rehash(&entry), entry, rehash);
        }
        self.table.find(hash(address), |entry| entry.0 == address).map(|&(_, position)| position)
    }

    pub(super) fn get(&self, position: usize) -> &Py<PyAny> {
        &self.objects[position]
    }

    pub(super) fn len(&self) -> usize {
        self.objects.len()
    }

    #[inline]
    pub(super) fn clear(&mut self, py: Python<'_>) {
        if !self.table.is_empty() {
            // Clearing takes time in proportion to the capacity, which one large object must not decide for good.
            self.table.shrink_to(0, |&(address, _)| hash(address));
            self.table.clear();
        }
        while let Some(object) = self.objects.pop() {
            object.drop_ref(py);
        }
    }
}

/// Spreads addresses, which differ mostly in their middle bits, over both ends of a word.
#[inline]
pub(super) fn hash(address: usize) -> u64 {
    (address as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26)
}
