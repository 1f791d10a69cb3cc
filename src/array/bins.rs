//! Histograms with bins of equal width.

#![forbid(unsafe_code)]

/// Counts the elements in each bin between two edges. The last bin includes its upper edge.
///
/// The number of a bin is estimated by arithmetic and then corrected by a comparison with the edges. These
/// are the steps of NumPy's `histogram`, so the counts are the same.
pub fn count_in_bins(elements: &[f64], edges: &[f64]) -> Vec<i64> {
    let bins = edges.len().saturating_sub(1);
    let mut counts = vec![0; bins];
    let (Some(&low), Some(&high), Some(last)) = (edges.first(), edges.last(), bins.checked_sub(1)) else {
        return counts;
    };
    let (width, scale) = (high - low, bins as f64);
    for group in elements.chunks(GROUP) {
        // The estimates have a loop of their own because it compiles to vector instructions; the corrections
        // do not.
        let mut guesses = [0_u32; GROUP];
        for (guess, element) in guesses.iter_mut().zip(group) {
            // The cast saturates and turns nan into 0, so any element may be estimated; those outside of the
            // edges are skipped below.
            *guess = ((element - low) / width * scale) as i32 as u32;
        }
        for (&guess, &element) in guesses.iter().zip(group) {
            if element >= low && element <= high {
                // The upper edge itself is estimated one bin too high.
                let guess = (guess as usize).min(last);
                let is_above = usize::from(element >= edges[guess + 1] && guess != last);
                let is_below = usize::from(element < edges[guess]);
                counts[guess + is_above - is_below] += 1;
            }
        }
    }
    counts
}

const GROUP: usize = 256;

#[cfg(test)]
mod tests {
    use super::count_in_bins;

    #[test]
    fn an_edge_belongs_to_the_bin_above_it_and_the_last_one_to_the_last_bin() {
        let edges = [0.0, 0.1, 0.2, 0.300_000_000_000_000_04, 0.4, 0.5];
        assert_eq!(count_in_bins(&edges, &edges), [1, 1, 1, 1, 2]);
        assert_eq!(count_in_bins(&[-0.1, 0.5001, f64::NAN, f64::INFINITY], &edges), [0; 5]);
        assert!(count_in_bins(&[1.0], &[1.0]).is_empty());
        assert!(count_in_bins(&[1.0], &[]).is_empty());
    }
}
