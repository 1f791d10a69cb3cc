//! Boxes of array indices, and a spatial index for finding the boxes that intersect a region.

#![forbid(unsafe_code)]

use std::ops::Range;

use smallvec::SmallVec;

/// A box: a range of indices along each axis.
pub type Region = Vec<Range<usize>>;

/// A borrowed [`Region`].
pub type Bounds = [Range<usize>];

/// A division of an array into boxes: for each axis, the start of each piece and the end of the last one.
pub(super) type Cuts = Vec<Vec<usize>>;

/// Returns the box that covers a whole array.
pub(super) fn whole(shape: &[usize]) -> Region {
    shape.iter().map(|length| 0..*length).collect()
}

/// Returns the shape of a box.
pub(super) fn lengths(region: &Bounds) -> Vec<usize> {
    region.iter().map(Range::len).collect()
}

/// Returns the number of elements in a box.
pub(super) fn count(region: &Bounds) -> usize {
    region.iter().map(Range::len).product()
}

/// Returns the offset of a box's first element in an array with these strides.
pub(super) fn offset(region: &Bounds, strides: &[isize]) -> isize {
    region.iter().zip(strides).map(|(range, stride)| range.start as isize * stride).sum()
}

/// Returns the box that two boxes have in common.
pub(super) fn common(one: &Bounds, other: &Bounds) -> Region {
    one.iter().zip(other).map(|(a, b)| a.start.max(b.start)..a.end.min(b.end)).collect()
}

/// Returns the smallest range that contains both ranges.
pub(super) fn hull(a: Range<usize>, b: Range<usize>) -> Range<usize> {
    a.start.min(b.start)..a.end.max(b.end)
}

/// Returns the smallest box that contains both boxes.
pub(super) fn bounding(one: &Bounds, other: &Bounds) -> Region {
    one.iter().zip(other).map(|(a, b)| hull(a.clone(), b.clone())).collect()
}

/// Returns the number of boxes into which `cuts` divide an array.
pub(super) fn box_count(cuts: &[Vec<usize>]) -> usize {
    cuts.iter().map(|cuts| cuts.len() - 1).fold(1, usize::saturating_mul)
}

/// Returns the coordinates of a box in its grid, given its flat index in C order.
pub(super) fn coordinates(cuts: &[Vec<usize>], mut number: usize) -> Vec<usize> {
    let mut coordinates = vec![0; cuts.len()];
    for (coordinate, cuts) in coordinates.iter_mut().zip(cuts).rev() {
        *coordinate = number % (cuts.len() - 1);
        number /= cuts.len() - 1;
    }
    coordinates
}

/// Returns the box with this flat index in C order.
pub(super) fn region(cuts: &[Vec<usize>], number: usize) -> Region {
    cuts.iter().zip(coordinates(cuts, number)).map(|(cuts, at)| cuts[at]..cuts[at + 1]).collect()
}

/// An index that finds the boxes that may intersect a region. An array may be joined from a thousand files,
/// and without the index each task would have to check every box.
#[derive(Default)]
pub(super) struct BoxIndex {
    /// The axis along which the boxes differ most.
    axis: usize,
    /// The boxes that are short along `axis`, as sorted pairs of (start along `axis`, index of the box).
    short: Vec<(usize, usize)>,
    /// The greatest length of a short box.
    length: usize,
    /// The indices of the other boxes, which are always candidates.
    long: Vec<usize>,
}

impl BoxIndex {
    pub(super) fn new(boxes: &[&Bounds]) -> Self {
        let starts = |axis: usize| {
            let mut starts: Vec<usize> = boxes.iter().map(|region| region[axis].start).collect();
            starts.sort_unstable();
            starts.dedup();
            starts.len()
        };
        let axes = if boxes.len() > 8 { boxes[0].len() } else { 0 };
        let Some(axis) = (0..axes).max_by_key(|axis| starts(*axis)) else {
            return Self { long: (0..boxes.len()).collect(), ..Self::default() };
        };
        let extent = boxes.iter().map(|region| region[axis].end).max().unwrap_or(0);
        let mut index = Self { axis, ..Self::default() };
        for (number, region) in boxes.iter().enumerate() {
            if region[axis].len() > extent.div_ceil(4) {
                index.long.push(number);
            } else {
                index.short.push((region[axis].start, number));
                index.length = index.length.max(region[axis].len());
            }
        }
        index.short.sort_unstable();
        index
    }

    /// Returns the indices of the boxes that may intersect a region, in ascending order. `range` gives the region's
    /// extent along an axis.
    pub(super) fn candidates(&self, range: impl Fn(usize) -> Range<usize>) -> SmallVec<usize, 8> {
        let mut numbers = SmallVec::from(&self.long[..]);
        if !self.short.is_empty() {
            let range = range(self.axis);
            let first = self.short.partition_point(|(start, _)| start + self.length <= range.start);
            let near = self.short[first..].iter().take_while(|(start, _)| *start < range.end);
            numbers.extend(near.map(|(_, number)| *number));
            numbers.sort_unstable();
        }
        numbers
    }
}
