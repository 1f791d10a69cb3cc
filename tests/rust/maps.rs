//! The maps and the sort of `base`, compared with the standard library's.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use coterie_core::base::maps::{LookupMap, LookupSet, SmallMap};
use coterie_core::base::sort::sort_few_by_key;
use proptest::prelude::*;

proptest! {
    #[test]
    fn the_maps_agree_with_a_btree_map(steps in prop::collection::vec((0..8, 0..16_u32, any::<u32>()), 0..60)) {
        let mut expected = BTreeMap::new();
        let mut small = SmallMap::new();
        let mut lookup = LookupMap::new();
        for (action, key, value) in steps {
            match action {
                0 => {
                    let removed = expected.remove(&key);
                    assert_eq!([small.remove(&key), lookup.remove(&key)], [removed; 2]);
                }
                1 => {
                    let found = *expected.entry(key).or_default();
                    assert_eq!([*small.get_or_default(key), *lookup.get_or_default(key)], [found; 2]);
                }
                2 => {
                    expected.retain(|other, _| other % 4 != key);
                    small.retain(|other, _| other % 4 != key);
                    lookup.retain(|other| other % 4 != key);
                }
                _ => {
                    let replaced = expected.insert(key, value);
                    assert_eq!([small.insert(key, value), lookup.insert(key, value)], [replaced; 2]);
                }
            }
            assert!(small.iter().eq(&expected));
            assert_eq!(lookup.len(), expected.len());
            assert_eq!([small.get(&7), lookup.get(&7)], [expected.get(&7); 2]);
        }
        // Traces and their digests contain the text and the hash of a map.
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        assert_eq!(hasher.hash_one(&small), hasher.hash_one(&expected));
        assert_eq!(format!("{small:?}"), format!("{expected:?}"));
        assert_eq!(small.last_key_value(), expected.last_key_value());
        assert_eq!(small.pop_first(), expected.pop_first());
    }

    #[test]
    fn the_sort_for_short_lists_is_stable(mut items in prop::collection::vec((0..5, any::<u8>()), 0..20)) {
        let mut expected = items.clone();
        expected.sort_by_key(|item| item.0);
        sort_few_by_key(&mut items, |item| item.0);
        assert_eq!(items, expected);
    }
}

#[test]
fn a_collected_map_keeps_the_last_value_of_a_key() {
    let entries = [("b", 1), ("a", 2), ("b", 3)];
    assert_eq!(Vec::from_iter(SmallMap::from_iter(entries)), [("a", 2), ("b", 3)]);
    assert_eq!(LookupMap::from_iter(entries)[&"b"], 3);
}

#[test]
fn a_set_has_each_item_once() {
    let mut set = LookupSet::from_iter(["a", "b", "a"]);
    assert_eq!(set.len(), 2);
    assert!(!set.insert("b"));
    assert!(set.remove(&"b"));
    assert!(!set.contains("b"));
}
