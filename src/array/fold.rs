//! Reductions. Each task combines its elements in accumulators, called *cells*, which are then merged across tasks.
//!
//! Cells use wide types, so sums of small integers do not overflow, and single precision is summed as
//! accurately as double precision. The assignment of elements to cells does not depend on threads, so every
//! run gives bit-identical results.

use std::convert::identity;
use std::mem::MaybeUninit;
use std::num::Wrapping;
use std::ops::{Add, Mul};
use std::slice;

use super::accumulate::{
    BLOCK, finish_sum, merge_deviations, merge_index, merge_sum, rows, rows_deviations, rows_index, run,
    run_deviations, run_index, run_sum, take_plane,
};
use super::dtype::DType::{self, F64, I64, U64};
use super::extremes::{
    Float, contains, greatest_number, integer_extreme, is_new_maximum, is_new_minimum, is_same, least_number,
    maximum, minimum, position, position_in_groups, with_nan, without_nan,
};
use super::kernel::Kernel;
use super::{columns, lanes};

/// A reduction of many elements to one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fold {
    /// The sum, compensated for rounding errors.
    Sum,
    /// The product.
    Product,
    /// The minimum; nan if any element is nan.
    Minimum,
    /// The maximum; nan if any element is nan.
    Maximum,
    /// The minimum of the elements that are not nan.
    SkipMinimum,
    /// The maximum of the elements that are not nan.
    SkipMaximum,
    /// The sum of squared deviations from the mean.
    Deviations,
    /// The sum of squared deviations from the mean, ignoring nan.
    SkipDeviations,
    /// The index of the first minimum.
    WhereMinimum,
    /// The index of the first maximum.
    WhereMaximum,
    /// Like `WhereMinimum`, for all axes in Fortran order. Only the planner creates this reduction and the next.
    FortranWhereMinimum,
    /// Like `WhereMaximum`, for all axes in Fortran order.
    FortranWhereMaximum,
}

/// The kernels of one reduction. A cell (accumulator) has up to four words, which are stored in separate
/// arrays called planes. Plane 0 holds the first word of every cell, plane 1 the second word, and so on.
#[derive(Clone, Copy)]
pub(super) struct ReductionLoops {
    pub(super) planes: usize,
    /// The initial value of a cell.
    pub(super) initial: [u64; 4],
    /// Accumulates consecutive runs of `count` elements in consecutive cells. The operands are the elements, the
    /// [`Indices`](super::accumulate::Indices) of a run, and the number of runs.
    pub(super) run: Kernel,
    /// Accumulates each element in its own cell, which has the same index as the element.
    pub(super) rows: Kernel,
    /// Merges two arrays of cells, combining the cells that have the same index.
    pub(super) merge: Kernel,
    /// Puts the result of each cell into the first plane. It has no operands.
    pub(super) finish: Kernel,
    /// One of [`super::columns`], if there is one.
    pub(super) columns: Option<Kernel>,
}

/// Accumulators for columns that are narrower than cells, so that a vector holds more of them.
#[derive(Clone, Copy)]
pub(super) struct NarrowCells {
    /// The type of an accumulator. At the end of a task, they are reduced like elements of this type.
    pub(super) dtype: DType,
    /// A word of initial values.
    pub(super) initial: u64,
    /// Like [`ReductionLoops::rows`].
    pub(super) rows: Kernel,
}

impl NarrowCells {
    /// The most rows whose sum fits an accumulator.
    pub(super) const ROWS: usize = 1 << 16;

    fn new<T: Copy>(dtype: DType, initial: T, rows: Kernel) -> Self {
        // SAFETY: there are at least eight bytes, and numbers have no padding.
        Self { dtype, initial: unsafe { [initial; 8].as_ptr().cast::<u64>().read_unaligned() }, rows }
    }
}

impl ReductionLoops {
    /// Gives cells their initial value.
    ///
    /// # Safety
    /// Each plane must have room for `count` words.
    pub(super) unsafe fn clear(&self, planes: [*mut u8; 4], count: usize) {
        for (start, word) in planes.into_iter().zip(self.initial).take(self.planes) {
            // SAFETY: as the caller promises.
            unsafe { slice::from_raw_parts_mut(start.cast(), count) }.fill(MaybeUninit::new(word));
        }
    }
}

impl Fold {
    /// The names of the reductions in Python.
    const NAMES: [(&'static str, Self); 12] = [
        ("sum", Self::Sum),
        ("product", Self::Product),
        ("minimum", Self::Minimum),
        ("maximum", Self::Maximum),
        ("skip_minimum", Self::SkipMinimum),
        ("skip_maximum", Self::SkipMaximum),
        ("deviations", Self::Deviations),
        ("skip_deviations", Self::SkipDeviations),
        ("where_minimum", Self::WhereMinimum),
        ("where_maximum", Self::WhereMaximum),
        ("where_minimum", Self::FortranWhereMinimum),
        ("where_maximum", Self::FortranWhereMaximum),
    ];

    /// Looks up a reduction by name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::NAMES.iter().find(|(known, _)| *known == name).map(|(_, fold)| *fold)
    }

    /// Returns the reduction's name.
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(_, fold)| *fold == self).map_or("", |(name, _)| name)
    }

    /// Whether the result is an index, in which case each cell has to store an index.
    pub(super) const fn is_index(self) -> bool {
        matches!(self, Self::WhereMinimum | Self::WhereMaximum) || self.is_fortran()
    }

    /// Whether the result is an index that counts along the first axis first.
    pub(super) const fn is_fortran(self) -> bool {
        matches!(self, Self::FortranWhereMinimum | Self::FortranWhereMaximum)
    }

    /// Returns the name of the elementwise operation that reduces two elements, if there is one.
    pub(super) const fn ufunc(self) -> Option<&'static str> {
        Some(match self {
            Self::Sum => "add",
            Self::Product => "multiply",
            Self::Minimum => "minimum",
            Self::Maximum => "maximum",
            Self::SkipMinimum => "fmin",
            Self::SkipMaximum => "fmax",
            _ => return None,
        })
    }

    /// Whether the order of the elements cannot change the result.
    pub(super) const fn is_exact(self) -> bool {
        !matches!(self, Self::Sum | Self::Product | Self::Deviations | Self::SkipDeviations)
    }

    /// Returns the type of the results.
    pub fn dtype(self, input: DType) -> DType {
        match input {
            _ if self.is_index() => I64,
            DType::F32 | F64 => F64,
            DType::U8 | DType::U16 | DType::U32 | U64 => U64,
            _ => I64,
        }
    }

    /// Returns the loops for elements of this type, if the engine has them.
    pub(super) fn loops(self, input: DType) -> Option<ReductionLoops> {
        const SIGNED: [u64; 2] = [i64::MIN as u64, i64::MAX as u64];
        const UNSIGNED: [u64; 2] = [0, u64::MAX];
        let truth = |x: u8| i64::from(x != 0);
        match input {
            DType::Opaque(_) => None,
            DType::F32 => Some(self.of_floats::<f32>()),
            F64 => Some(self.of_floats::<f64>()),
            // One element can decide `any` and `all`.
            DType::Bool if self == Self::Maximum => Some(plain(
                0,
                truth,
                i64::max,
                #[inline(always)]
                |run| contains(run, |x| x != 0).into(),
            )),
            DType::Bool if self == Self::Minimum => Some(plain(
                1,
                truth,
                i64::min,
                #[inline(always)]
                |run| (!contains(run, |x| x == 0)).into(),
            )),
            DType::Bool => self.of_integers::<u8, u16, i64>(SIGNED, |x| u8::from(x != 0)),
            DType::I8 => self.of_integers::<i8, i32, i64>(SIGNED, |x| x),
            DType::I16 => self.of_integers::<i16, i32, i64>(SIGNED, |x| x),
            DType::I32 => self.of_integers::<i32, i64, i64>(SIGNED, |x| x),
            I64 => self.of_integers::<i64, i64, i64>(SIGNED, |x| x),
            DType::U8 => self.of_integers::<u8, u32, u64>(UNSIGNED, |x| x),
            DType::U16 => self.of_integers::<u16, u32, u64>(UNSIGNED, |x| x),
            DType::U32 => self.of_integers::<u32, u64, u64>(UNSIGNED, |x| x),
            U64 => self.of_integers::<u64, u64, u64>(UNSIGNED, |x| x),
        }
    }

    /// Returns the narrow accumulators for elements of this type, if they give the same result as cells.
    pub(super) fn narrow_cells(self, input: DType) -> Option<NarrowCells> {
        macro_rules! extreme {
            ($initial:ident, $join:ident) => {
                typed!(input, T, [Bool u8, I8 i8, U8 u8, I16 i16, U16 u16, I32 i32], {
                    NarrowCells::new(input, T::$initial, rows(identity::<T>, T::$join))
                })
            };
        }
        let single = |initial: f32, rows| Some(NarrowCells::new(input, initial, rows));
        match (self, input) {
            (Self::Minimum, DType::F32) => single(f32::INFINITY, rows(identity::<f32>, minimum)),
            (Self::Maximum, DType::F32) => single(f32::NEG_INFINITY, rows(identity::<f32>, maximum)),
            (Self::SkipMinimum, DType::F32) => single(f32::NAN, rows(identity::<f32>, least_number)),
            (Self::SkipMaximum, DType::F32) => single(f32::NAN, rows(identity::<f32>, greatest_number)),
            (Self::Minimum, _) => extreme!(MAX, min),
            (Self::Maximum, _) => extreme!(MIN, max),
            (Self::Sum, DType::Bool) => {
                Some(NarrowCells::new(DType::I32, 0, rows(|x: u8| i32::from(x != 0), i32::add)))
            }
            (Self::Sum, _) => {
                let signed = typed!(input, T, [I8 i8, I16 i16], rows(|x: T| i32::from(x), i32::add));
                let unsigned = typed!(input, T, [U8 u8, U16 u16], rows(|x: T| u32::from(x), u32::add));
                let signed = signed.map(|rows| NarrowCells::new(DType::I32, 0, rows));
                signed.or(unsigned.map(|rows| NarrowCells::new(DType::U32, 0, rows)))
            }
            _ => None,
        }
    }

    /// Like `loops`, for a reduction in an expression.
    pub(super) fn known_loops(self, input: DType) -> ReductionLoops {
        self.loops(input).expect("expressions are built only for reductions that have loops")
    }

    fn of_floats<T: Float>(self) -> ReductionLoops {
        const LOW: f32 = f32::NEG_INFINITY;
        const HIGH: f32 = f32::INFINITY;
        let bits = |initial: f32| f64::from(initial).to_bits();
        let widen = T::into;
        macro_rules! extreme {
            ($initial:expr, $join:ident, $find:ident, $limit:expr, $beats:tt) => {{
                let find = identity(#[inline(always)] |run: &[T]| $find(run, $limit, |a, b| a $beats b).into());
                let columns = Some(columns::reduce(identity::<T>, $join, widen));
                ReductionLoops { columns, ..plain(bits($initial), widen, $join, find) }
            }};
        }
        macro_rules! index {
            ($join:ident, $is_new:ident, $limit:expr, $beats:tt) => {{
                let find = identity(#[inline(always)] |run: &[T]| with_nan(run, $limit, |a, b| a $beats b));
                // SAFETY: the loop passes its own `is_modern`.
                let locate = identity(#[inline(always)] |run: &[T], x, is_modern| unsafe { position(run, x, is_modern) });
                let columns = Some(columns::index($is_new::<T>));
                ReductionLoops { columns, ..extreme_index(bits($limit), widen, $join, $is_new, find, locate) }
            }};
        }
        match self {
            Self::Sum => sum(widen),
            Self::Product => plain(
                bits(1.0),
                widen,
                f64::mul,
                #[inline(always)]
                |run| lanes::reduce(run, T::into, f64::mul),
            ),
            Self::Minimum => extreme!(HIGH, minimum, with_nan, HIGH, <),
            Self::Maximum => extreme!(LOW, maximum, with_nan, LOW, >),
            // The initial value is nan, which remains if all elements are nan.
            Self::SkipMinimum => extreme!(f32::NAN, least_number, without_nan, HIGH, <),
            Self::SkipMaximum => extreme!(f32::NAN, greatest_number, without_nan, LOW, >),
            Self::Deviations => deviations(widen, |_| false),
            Self::SkipDeviations => deviations(widen, f64::is_nan),
            Self::WhereMinimum | Self::FortranWhereMinimum => index!(minimum, is_new_minimum, HIGH, <),
            Self::WhereMaximum | Self::FortranWhereMaximum => index!(maximum, is_new_maximum, LOW, >),
        }
    }

    /// Returns the loops for integers, which `read` takes from memory. The sum of a block fits `Sum`, and cells hold a
    /// `W`. `low` and `high` are the bits of the least and the greatest `W`.
    fn of_integers<T: Copy + Ord, Sum: Copy + Default + From<T>, W: Copy + Ord + Default + From<Sum>>(
        self,
        [low, high]: [u64; 2],
        read: impl Fn(T) -> T + Copy,
    ) -> Option<ReductionLoops>
    where
        Wrapping<Sum>: Add<Output = Wrapping<Sum>>,
        Wrapping<W>: Add<Output = Wrapping<W>> + Mul<Output = Wrapping<W>>,
    {
        let widen = move |x| W::from(Sum::from(read(x)));
        let add = |a: W, b: W| (Wrapping(a) + Wrapping(b)).0;
        let multiply = |a: W, b: W| (Wrapping(a) * Wrapping(b)).0;
        // The order of integers does not change their result, so the compiler vectorizes plain loops.
        macro_rules! extreme {
            ($initial:expr, $join:ident) => {
                plain(
                    $initial,
                    widen,
                    W::$join,
                    #[inline(always)]
                    move |run| widen(integer_extreme(run, |x| x, T::$join)),
                )
            };
        }
        macro_rules! index {
            ($initial:expr, $join:ident, $beats:expr) => {
                extreme_index(
                    $initial,
                    widen,
                    W::$join,
                    $beats,
                    #[inline(always)]
                    move |run| integer_extreme(run, read, T::$join),
                    #[inline(always)]
                    move |run: &[T], extreme, _| position_in_groups(run, |x| read(x) == extreme),
                )
            };
        }
        Some(match self {
            Self::Sum => plain(
                0,
                widen,
                add,
                #[inline(always)]
                move |run: &[T]| {
                    let mut total = W::default();
                    for block in run.chunks(BLOCK) {
                        let mut sum = Wrapping(Sum::default());
                        for element in block {
                            sum = sum + Wrapping(Sum::from(read(*element)));
                        }
                        total = add(total, W::from(sum.0));
                    }
                    total
                },
            ),
            Self::Product => plain(1, widen, multiply, move |run: &[T]| {
                run[1..].iter().fold(widen(run[0]), |product, x| multiply(product, widen(*x)))
            }),
            Self::Minimum | Self::SkipMinimum => extreme!(high, min),
            Self::Maximum | Self::SkipMaximum => extreme!(low, max),
            Self::WhereMinimum | Self::FortranWhereMinimum => index!(high, min, |a: W, b: W| a < b),
            Self::WhereMaximum | Self::FortranWhereMaximum => index!(low, max, |a: W, b: W| a > b),
            Self::Deviations | Self::SkipDeviations => return None,
        })
    }
}

/// Returns the loops for a reduction whose cells hold a single word each. `reduce` gets a run of elements.
fn plain<T: Copy, W: Copy>(
    initial: u64,
    widen: impl Fn(T) -> W + Copy,
    join: impl Fn(W, W) -> W + Copy,
    reduce: impl Fn(&[T]) -> W + Copy,
) -> ReductionLoops {
    ReductionLoops {
        planes: 1,
        initial: [initial, 0, 0, 0],
        run: run(reduce, join),
        rows: rows(widen, join),
        merge: rows(identity::<W>, join),
        finish: |_, _, _| {},
        columns: None,
    }
}

/// Returns the loops of a reduction whose cells hold a minimum or maximum and its index. `beats(a, b)` says whether `a`
/// is strictly less (for a minimum) or greater (for a maximum) than `b`. `extreme` reduces a run, and `position` finds
/// the result in it.
fn extreme_index<T: Copy, W: Copy + PartialEq>(
    initial: u64,
    widen: impl Fn(T) -> W + Copy,
    join: impl Fn(W, W) -> W + Copy,
    beats: impl Fn(W, W) -> bool + Copy,
    extreme: impl Fn(&[T]) -> T + Copy,
    position: impl Fn(&[T], T, bool) -> Option<usize> + Copy,
) -> ReductionLoops {
    ReductionLoops {
        planes: 2,
        // The initial index exceeds every real index, so the first element wins a tie with the initial value.
        initial: [initial, i64::MAX as u64, 0, 0],
        run: run_index(widen, beats, extreme, position),
        rows: rows_index(widen, join, beats),
        merge: merge_index(join, is_same::<W>),
        finish: take_plane::<1>,
        columns: None,
    }
}

fn sum<T: Copy>(widen: impl Fn(T) -> f64 + Copy) -> ReductionLoops {
    ReductionLoops {
        planes: 2,
        // Start with −0, because adding it changes no value. Starting with 0 would turn a sum of only −0 into 0.
        initial: [(-0f64).to_bits(), 0, 0, 0],
        run: run_sum(widen),
        // The `rows` kernel uses plain addition. Compensated summation starts only when the tasks' cells are merged.
        rows: rows(widen, |a: f64, b: f64| a + b),
        merge: merge_sum(),
        finish: finish_sum(),
        columns: Some(columns::reduce(widen, f64::add, |sum| sum)),
    }
}

/// Returns the loops for squared deviations. `skips` selects the elements to ignore: either none, or all nans.
fn deviations<T: Copy>(
    widen: impl Fn(T) -> f64 + Copy,
    skips: impl Fn(f64) -> bool + Copy,
) -> ReductionLoops {
    ReductionLoops {
        planes: 4,
        initial: [0; 4],
        run: run_deviations(widen, skips),
        rows: rows_deviations(widen, skips),
        merge: merge_deviations(),
        finish: take_plane::<2>,
        columns: Some(columns::deviations(widen, skips)),
    }
}
