//! Finds backends by object identity.

use std::hash::{BuildHasherDefault, Hasher};

use coterie_core::balance::{BackendIndex, cell};
use coterie_core::base::random::GOLDEN;
use pyo3::prelude::*;

/// Maps backends to slots by object identity. `done` usually gets the same object that `pick` returned, so
/// the lookup does not have to call `__hash__` or `__eq__`.
#[derive(Clone, Default)]
pub(super) struct Identities {
    /// The address of each slot's object; 0 for a free slot.
    few: Vec<usize>,
    #[expect(clippy::disallowed_types, reason = "only ever asked for one key, so its order shows nowhere")]
    many: std::collections::HashMap<usize, BackendIndex, BuildHasherDefault<AddressHasher>>,
}

/// Maximum number of slots for which comparing all addresses is faster than a hash table.
const FEW: usize = 12;

impl Identities {
    #[inline]
    pub(super) fn find(&self, backend: *mut pyo3::ffi::PyObject) -> Option<BackendIndex> {
        let address = backend as usize;
        if self.few.len() <= FEW {
            return self.few.iter().position(|&other| other == address).map(|slot| slot as BackendIndex);
        }
        self.many.get(&address).copied()
    }

    pub(super) fn add(&mut self, slot: BackendIndex, backend: *mut pyo3::ffi::PyObject) {
        let address = backend as usize;
        *cell(&mut self.few, slot) = address;
        self.many.insert(address, slot);
    }

    /// Returns the identities of the backends in all slots.
    pub(super) fn of<'a>(backends: impl Iterator<Item = Option<&'a Py<PyAny>>>) -> Self {
        let few: Vec<usize> =
            backends.map(|backend| backend.map_or(0, |object| object.as_ptr() as usize)).collect();
        Self { many: few.iter().copied().zip(0..).collect(), few }
    }
}

/// A hasher for object addresses. The addresses are multiples of 16 and close together, so one multiplication
/// is enough to distribute them.
#[derive(Default)]
struct AddressHasher(u64);

impl Hasher for AddressHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_usize(usize::from(byte));
        }
    }
    fn write_usize(&mut self, address: usize) {
        // The hash table uses the low bits of the hash. Those bits are zero in an address, and so also in the
        // product. The rotation replaces them with well-mixed bits.
        self.0 = (self.0 ^ address as u64).wrapping_mul(GOLDEN).rotate_right(20);
    }
}
