//! Weighted random choice in constant time.

use crate::base::random::{scale, unit};

/// An alias table. Each column is split between two outcomes: the column's own index, and another index,
/// called its alias.
///
/// See A. J. Walker (1977), "An efficient method for generating discrete random variables with general
/// distributions". The table is built in linear time, following M. D. Vose (1991).
#[derive(Clone, Debug, Default)]
pub(super) struct Alias {
    columns: Vec<(f64, u32)>,
}

impl Alias {
    /// Returns the table for `weights`, which must be finite and positive.
    pub(super) fn new(weights: &[f64]) -> Self {
        let count = weights.len() as f64;
        let total: f64 = weights.iter().sum();
        // Scale the weights to an average height of 1, so that every column can be filled to exactly 1.
        let mut height: Vec<f64> = weights.iter().map(|weight| weight * count / total).collect();
        let mut columns: Vec<(f64, u32)> = (0..weights.len()).map(|column| (1.0, column as u32)).collect();
        let (mut low, mut high): (Vec<usize>, Vec<usize>) =
            (0..weights.len()).partition(|&column| height[column] < 1.0);
        while let (Some(short), Some(&tall)) = (low.pop(), high.last()) {
            // A tall column fills up a short one, and may become short as a result.
            columns[short] = (height[short], tall as u32);
            height[tall] -= 1.0 - height[short];
            if height[tall] < 1.0 {
                high.pop();
                low.push(tall);
            }
        }
        // The heights of the remaining columns differ from 1 only by rounding errors, so these columns get no alias.
        Self { columns }
    }

    /// Draws an outcome from two random numbers: `column` selects a column, and `height` selects a height
    /// within it. Returns `None` if the table is empty.
    #[inline]
    pub(super) fn draw(&self, column: u64, height: u64) -> Option<usize> {
        let column = scale(column, self.columns.len() as u64) as usize;
        let &(limit, alias) = self.columns.get(column)?;
        Some(if unit(height) < limit { column } else { alias as usize })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Alias;

    proptest! {
        #[test]
        fn the_columns_hold_exactly_the_weights(weights in prop::collection::vec(0.001f64..1000.0, 1..40)) {
            let table = Alias::new(&weights);
            let mut mass = vec![0.0; weights.len()];
            for (column, &(limit, alias)) in table.columns.iter().enumerate() {
                mass[column] += limit;
                mass[alias as usize] += 1.0 - limit;
            }
            let total: f64 = weights.iter().sum();
            for (mass, weight) in mass.iter().zip(&weights) {
                prop_assert!((mass / weights.len() as f64 - weight / total).abs() < 1e-9);
            }
        }
    }

    #[test]
    fn an_empty_table_draws_nothing() {
        assert_eq!(Alias::new(&[]).draw(1, 2), None);
    }
}
