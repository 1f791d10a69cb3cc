//! Sums by key over lines of JSON.

use hashbrown::HashTable;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::{JsonReader, JsonToken};

/// Groups JSON objects by one member, and sums another member or counts the objects in each group.
#[derive(Debug)]
pub struct JsonSums<'a> {
    key: &'a str,
    value: Option<&'a str>,
    /// Each key with its sum, in insertion order. A key is a string, an integer or null: see [`bytes_of`].
    sums: Vec<(KeyBytes, JsonSum)>,
    indices: HashTable<u32>,
}

/// A sum as Python's `+` gives it: an integer until a float is added.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum JsonSum {
    /// A sum of integers.
    Integer(i64),
    /// Any other sum.
    Float(f64),
}

type KeyBytes = SmallVec<u8, 24>;

/// Tag bytes for keys that are not strings. Neither occurs in UTF-8.
const NULL: u8 = 0xfe;
const INTEGER: u8 = 0xff;

impl<'a> JsonSums<'a> {
    /// Groups by the member `key`. Sums the member `value`, or counts objects if `value` is `None`.
    pub const fn new(key: &'a str, value: Option<&'a str>) -> Self {
        Self { key, value, sums: Vec::new(), indices: HashTable::new() }
    }

    /// Parses `line` as a JSON object and adds it to the sums. Returns `None` if Python must handle the line.
    pub fn add(&mut self, line: &str) -> Option<()> {
        let mut reader = JsonReader::new(line);
        if reader.token()? != JsonToken::Object {
            return None;
        }
        let mut key = None;
        let mut value = self.value.is_none().then_some(JsonSum::Integer(1));
        reader.members(|reader, name| {
            // If several members have the same name, the last one wins, as in Python's dict.
            if name == self.key {
                let is_scalar = |key: &_| !matches!(key, JsonToken::Object | JsonToken::Array);
                key = Some(reader.token().filter(is_scalar)?);
            } else if Some(&*name) == self.value {
                value = Some(match reader.token()? {
                    JsonToken::Integer(number) => JsonSum::Integer(number),
                    JsonToken::Float(number) => JsonSum::Float(number),
                    _ => return None,
                });
            } else {
                reader.skip()?;
            }
            Some(())
        })?;
        let value = value.filter(|_| reader.is_at_end())?;
        self.add_to(bytes_of(&key?, &mut [INTEGER; 9])?, value)
    }

    /// Returns how many different keys there are.
    pub const fn key_count(&self) -> usize {
        self.sums.len()
    }

    /// Returns each key with its sum, in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = (JsonToken<'_>, JsonSum)> {
        self.sums.iter().map(|(key, sum)| {
            let key = match key[..] {
                [NULL] => JsonToken::Null,
                [INTEGER, ref number @ ..] => JsonToken::Integer(i64::from_le_bytes(number.as_chunks().0[0])),
                _ => JsonToken::Text(String::from_utf8_lossy(key)),
            };
            (key, *sum)
        })
    }

    fn add_to(&mut self, key: &[u8], value: JsonSum) -> Option<()> {
        let hash = xxh3_64(key);
        let sums = &mut self.sums;
        if let Some(index) = self.indices.find(hash, |index| sums[*index as usize].0[..] == *key) {
            let sum = &mut sums[*index as usize].1;
            *sum = sum.plus(value)?;
        } else {
            let index = u32::try_from(sums.len()).ok()?;
            sums.push((KeyBytes::from(key), value));
            self.indices.insert_unique(hash, index, |index| xxh3_64(&sums[*index as usize].0));
        }
        Some(())
    }
}

/// Returns bytes that are equal for equal keys. Returns `None` for floats and booleans, because in Python
/// they may equal an integer.
fn bytes_of<'b>(key: &'b JsonToken<'_>, integer: &'b mut [u8; 9]) -> Option<&'b [u8]> {
    match key {
        JsonToken::Text(text) => Some(text.as_bytes()),
        JsonToken::Null => Some(&[NULL]),
        JsonToken::Integer(number) => {
            integer[1..].copy_from_slice(&number.to_le_bytes());
            Some(integer)
        }
        _ => None,
    }
}

impl JsonSum {
    fn plus(self, other: Self) -> Option<Self> {
        match (self, other) {
            // Python's integers do not overflow, so a sum that overflows is left to Python.
            (Self::Integer(one), Self::Integer(other)) => one.checked_add(other).map(Self::Integer),
            _ => Some(Self::Float(self.float() + other.float())),
        }
    }

    const fn float(self) -> f64 {
        match self {
            Self::Integer(number) => number as f64,
            Self::Float(number) => number,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{JsonSum, JsonSums, JsonToken};

    #[test]
    fn values_are_added_up_by_key_in_the_order_of_the_keys() {
        let mut sums = JsonSums::new("k", Some("v"));
        for (key, value) in [("\"a\"", "1"), ("7", "2"), ("null", "3"), ("\"\\u0061\"", "0.5"), ("7", "-4")] {
            assert_eq!(sums.add(&format!(r#"{{"v": {value}, "x": {{"k": []}}, "k": {key}}}"#)), Some(()));
        }
        let wanted = [
            (JsonToken::Text("a".into()), JsonSum::Float(1.5)),
            (JsonToken::Integer(7), JsonSum::Integer(-2)),
            (JsonToken::Null, JsonSum::Integer(3)),
        ];
        assert_eq!(sums.iter().collect::<Vec<_>>(), wanted);
    }

    #[test]
    fn unsupported_lines_are_left_to_python() {
        let mut sums = JsonSums::new("k", Some("v"));
        assert_eq!(sums.add(r#"{"k": 1, "v": 9223372036854775807}"#), Some(()));
        let keys = [r#"{"k": 1.0, "v": 0}"#, r#"{"k": true, "v": 0}"#, r#"{"k": [], "v": 0}"#, r#"{"v": 2}"#];
        let values = [r#"{"k": 1, "v": 1}"#, r#"{"k": 2, "v": "a"}"#, r#"{"k": 2}"#];
        let not_one_object = [r#"{"k": 2, "v": 0} 1"#, "[]"];
        for line in [&keys[..], &values, &not_one_object].concat() {
            assert_eq!(sums.add(line), None, "{line}");
        }
    }
}
