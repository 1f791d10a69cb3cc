//! Sorts rows of 64-bit numbers. It is meant for CPUs on which NumPy's sort is slow.

#![forbid(unsafe_code)]

use super::dtype::DType;

const SIGN: u64 = 1 << 63;

/// Sorts each row of `length` numbers. `words` holds their bit patterns. As in NumPy, NaN comes last.
///
/// # Panics
/// If `length` is 0, or `dtype` is not a 64-bit number type.
pub fn sort_lines(words: &mut [u64], length: usize, dtype: DType) {
    for line in words.chunks_mut(length) {
        match dtype {
            DType::U64 => line.sort_unstable(),
            DType::I64 => line.sort_unstable_by_key(|word| *word as i64),
            DType::F64 => sort_floats(line),
            _ => panic!("{dtype:?} is not a type of 64-bit numbers"),
        }
    }
}

/// Sorts floats by mapping them to integers with the same order, because integers compare faster.
fn sort_floats(line: &mut [u64]) {
    for word in line.iter_mut() {
        let is_negative = *word & SIGN != 0 && !f64::from_bits(*word).is_nan();
        *word = if is_negative { !*word } else { *word | SIGN };
    }
    line.sort_unstable();
    for word in line {
        *word = if *word & SIGN == 0 { !*word } else { *word ^ SIGN };
    }
}
