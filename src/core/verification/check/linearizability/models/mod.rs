//! The built-in models of objects.

pub(super) mod counter;
mod grants;
pub(super) mod lock;
pub(super) mod queue;
pub(super) mod register;
pub(super) mod sequences;
pub(super) mod set;

use hashbrown::HashTable;

use super::{Operation, StateNumber};

/// Interns the contents of states, for models whose states do not fit in a single number.
#[derive(Clone, Debug)]
struct Interned {
    contents: Vec<Box<[u32]>>,
    table: HashTable<StateNumber>,
    bytes: usize,
    scratch: Vec<u32>,
}

impl Default for Interned {
    /// Creates a table that contains only the empty state, which has the number 0.
    fn default() -> Self {
        let mut interned =
            Self { contents: Vec::new(), table: HashTable::new(), bytes: 0, scratch: Vec::new() };
        interned.number(&[]);
        interned
    }
}

impl Interned {
    fn content(&self, state: StateNumber) -> &[u32] {
        &self.contents[state as usize]
    }

    fn number(&mut self, content: &[u32]) -> StateNumber {
        let hash = |content: &[u32]| {
            content.iter().fold(content.len() as u64, |hash, &item| {
                (hash ^ u64::from(item)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31)
            })
        };
        let contents = &mut self.contents;
        let code = hash(content);
        if let Some(&number) = self.table.find(code, |&number| *contents[number as usize] == *content) {
            return number;
        }
        let number = contents.len() as StateNumber;
        contents.push(content.into());
        self.bytes += size_of_val(content) + size_of::<Box<[u32]>>();
        self.table.insert_unique(code, number, |&number| hash(&contents[number as usize]));
        number
    }

    /// Returns the state that results from applying `change` to the content of `state`.
    fn changed(&mut self, state: StateNumber, change: impl FnOnce(&mut Vec<u32>)) -> StateNumber {
        // Reuse the scratch buffer. Most changes lead to a state that is already interned, and so need no allocation.
        let mut content = std::mem::take(&mut self.scratch);
        self.content(state).clone_into(&mut content);
        change(&mut content);
        let number = self.number(&content);
        self.scratch = content;
        number
    }

    fn memory(&self) -> usize {
        self.bytes + self.table.allocation_size()
    }
}

/// Takes operations whose order is known, and places each one at the earliest possible moment.
///
/// Placing an operation early leaves the most room for the other operations. A moment is an instant between two
/// positions of the history. The current moment is right after position `now`.
#[derive(Clone, Copy, Debug, Default)]
struct Earliest {
    now: u32,
}

impl Earliest {
    /// Places the next operation. Returns false if the operation has already ended by the current moment.
    fn place<A>(&mut self, operation: &Operation<A>) -> bool {
        self.now = self.now.max(operation.call);
        self.now < operation.end
    }

    /// Places operations that do not affect each other, such as reads of one state. Each is placed as early as
    /// possible, and the next operation will be placed after all of them. Returns false if any of them has already
    /// ended by the current moment.
    fn place_beside<'a, A: 'a>(&mut self, mut alike: impl Iterator<Item = &'a Operation<A>>) -> bool {
        // All these operations start from the same moment, since they may occur in any order among themselves.
        let since = self.now;
        alike.all(|operation| {
            self.now = self.now.max(operation.call);
            since.max(operation.call) < operation.end
        })
    }
}
