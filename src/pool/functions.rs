//! The table of the functions that tasks call. The pool and its workers share it, so that a function is sent
//! only once.

use std::sync::Arc;

use super::arena::ExtentKeeper;
use super::message::FUNCTIONS;

/// An entry of the table. Entries are reused; the version tells a new function from the previous one.
#[derive(Debug, Default)]
struct FunctionEntry {
    version: u32,
    users: u64,
    definition: Option<Arc<[u8]>>,
    /// The arena extents that the definition refers to.
    kept: Vec<ExtentKeeper>,
}

/// The pool's side of the table.
#[derive(Debug, Default)]
pub struct FunctionTable {
    entries: Vec<FunctionEntry>,
    free: Vec<u32>,
    /// Definitions that have lost their last user, if they are to be remembered.
    freed: Option<Vec<Arc<[u8]>>>,
}

impl FunctionTable {
    /// Returns an empty table. `remembers_freed`: whether it keeps definitions that lose their last user, for
    /// [`FunctionTable::freed`].
    pub fn new(remembers_freed: bool) -> Self {
        Self { freed: remembers_freed.then(Vec::new), ..Self::default() }
    }

    /// Adds a definition with one user, and with the arena extents that it refers to. Returns its number, or
    /// `None` when there are too many functions.
    pub fn define(&mut self, definition: &[u8], kept: Vec<ExtentKeeper>) -> Option<u32> {
        let place = match self.free.pop() {
            Some(place) => place,
            None if (self.entries.len() as u32) < FUNCTIONS => {
                self.entries.push(FunctionEntry::default());
                self.entries.len() as u32 - 1
            }
            None => return None,
        };
        let entry = &mut self.entries[place as usize];
        // Versions begin at 1: in `KnownFunctions`, 0 means that the worker knows nothing.
        entry.version += 1;
        entry.users = 1;
        entry.definition = Some(definition.into());
        entry.kept = kept;
        Some(place)
    }

    /// Returns the definitions that have lost their last user since the previous call.
    pub fn freed(&mut self) -> Vec<Arc<[u8]>> {
        self.freed.as_mut().map_or_else(Vec::new, std::mem::take)
    }

    /// Counts one more job that uses the function.
    pub fn share(&mut self, place: u32) {
        self.entries[place as usize].users += 1;
    }

    /// Removes a user of the function; the last one frees the entry.
    pub fn release(&mut self, place: u32) {
        let entry = &mut self.entries[place as usize];
        entry.users -= 1;
        if entry.users == 0 {
            let definition = entry.definition.take();
            entry.kept.clear();
            self.free.push(place);
            if let Some(freed) = &mut self.freed {
                freed.extend(definition);
            }
        }
    }

    fn current(&self, place: u32) -> Option<(u32, &Arc<[u8]>)> {
        let entry = self.entries.get(place as usize)?;
        Some((entry.version, entry.definition.as_ref()?))
    }
}

/// The functions that one worker knows.
#[derive(Debug, Default)]
pub struct KnownFunctions {
    versions: Vec<u32>,
    /// Definitions that were sent lately, with their positions in the ring. A definition that was taken back
    /// from the ring never reached the worker.
    told: Vec<(u64, u32)>,
}

impl KnownFunctions {
    /// Returns the definition that the worker must be sent before it can call the function, if it does not
    /// know it.
    pub fn missing<'a>(&self, functions: &'a FunctionTable, place: u32) -> Option<&'a Arc<[u8]>> {
        let (version, definition) = functions.current(place)?;
        (self.versions.get(place as usize) != Some(&version)).then_some(definition)
    }

    /// Records that the function was sent at this position of the ring, which the worker has read up to
    /// `head`.
    pub fn tell(&mut self, functions: &FunctionTable, place: u32, position: u64, head: u64) {
        let Some((version, _)) = functions.current(place) else { return };
        let place = place as usize;
        if self.versions.len() <= place {
            self.versions.resize(place + 1, 0);
        }
        self.versions[place] = version;
        // Pruned only now and then, so that not every definition costs a pass through the list.
        if self.told.len() > 64 {
            self.told.retain(|(told, _)| *told >= head); // what was read is never taken back
        }
        self.told.push((position, place as u32));
    }

    /// Records that the ring was set back to this position: definitions from there on did not reach the
    /// worker.
    pub fn forget_sent_after(&mut self, position: u64) {
        while let Some((_, place)) = self.told.pop_if(|(told, _)| *told >= position) {
            self.versions[place as usize] = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_is_told_once_until_its_place_changes_hands() {
        let (mut functions, mut known) = (FunctionTable::default(), KnownFunctions::default());
        let place = functions.define(b"f", Vec::new()).expect("room");
        assert_eq!(known.missing(&functions, place).map(|bytes| bytes.to_vec()), Some(b"f".to_vec()));
        known.tell(&functions, place, 0, 0);
        assert!(known.missing(&functions, place).is_none());
        functions.release(place);
        assert_eq!(functions.define(b"g", Vec::new()), Some(place));
        assert_eq!(known.missing(&functions, place).map(|bytes| bytes.to_vec()), Some(b"g".to_vec()));
    }

    #[test]
    fn a_definition_without_users_is_handed_back_once() {
        let mut functions = FunctionTable::new(true);
        let place = functions.define(b"f", Vec::new()).expect("room");
        functions.share(place);
        functions.release(place);
        assert!(functions.freed().is_empty());
        functions.release(place);
        assert_eq!(functions.freed().iter().map(|freed| freed.to_vec()).collect::<Vec<_>>(), [b"f".to_vec()]);
        assert!(functions.freed().is_empty());
    }

    #[test]
    fn what_is_taken_back_was_never_told() {
        let (mut functions, mut known) = (FunctionTable::default(), KnownFunctions::default());
        let (f, g) = (
            functions.define(b"f", Vec::new()).expect("room"),
            functions.define(b"g", Vec::new()).expect("room"),
        );
        known.tell(&functions, f, 100, 0);
        known.tell(&functions, g, 200, 0);
        known.forget_sent_after(150);
        assert!(known.missing(&functions, f).is_none());
        assert!(known.missing(&functions, g).is_some());
    }
}
