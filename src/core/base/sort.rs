//! A sort for short lists. The standard library's sorts generate thousands of lines for each call.

/// Sorts a few items by insertion, which takes quadratic time. Items with equal keys keep their order.
pub fn sort_few_by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    for next in 1..items.len() {
        let mut position = next;
        while position > 0 && key(&items[position]) < key(&items[position - 1]) {
            items.swap(position, position - 1);
            position -= 1;
        }
    }
}
