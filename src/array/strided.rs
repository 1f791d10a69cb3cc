//! Copies boxes between memory with any strides.

use smallvec::SmallVec;

use super::kernel::{Kernel, LoopCall, Operand, prefetch};
use super::transpose::Transposition;

/// Returns the loop `$kernel` for elements of `$size` bytes, if an integer has that size.
macro_rules! by_size {
    ($size:expr, $kernel:ident) => {
        match $size {
            1 => Some($kernel::<u8>()),
            2 => Some($kernel::<u16>()),
            4 => Some($kernel::<u32>()),
            8 => Some($kernel::<u64>()),
            _ => None,
        }
    };
}

/// Copies a box. `from_steps` and `to_steps` are its strides in bytes at the source and at the target.
///
/// # Safety
/// The box can be read at `from` and written at `to`, and the two do not overlap.
pub(super) unsafe fn copy(
    from: *const u8,
    from_steps: &[isize],
    to: *mut u8,
    to_steps: &[isize],
    lengths: &[usize],
    size: usize,
) {
    let mut axes: SmallVec<StridedRow, 4> = SmallVec::new();
    for ((length, from), to) in lengths.iter().zip(from_steps).zip(to_steps) {
        if *length == 0 {
            return;
        }
        if *length == 1 {
            continue;
        }
        match axes.last_mut() {
            // Merge two axes if there is no gap between them in either the source or the target.
            Some(last) if last.1 == from * *length as isize && last.2 == to * *length as isize => {
                *last = (last.0 * length, *from, *to);
            }
            _ => axes.push((*length, *from, *to)),
        }
    }
    // The axis with the smallest strides becomes the innermost loop. A broadcast keeps the order of its target.
    if axes.iter().all(|(_, from, _)| *from != 0) {
        axes.sort_by_key(|(_, from, to)| std::cmp::Reverse(from.unsigned_abs() + to.unsigned_abs()));
    }
    let Some(inner) = axes.pop() else {
        // SAFETY: as the caller promises.
        return unsafe { std::ptr::copy_nonoverlapping(from, to, size) };
    };
    // The next axis gets a plain loop, because advancing `at` takes as long as copying a short row.
    let outer = axes.pop().unwrap_or((1, 0, 0));
    let mut at: SmallVec<usize, 4> = smallvec::from_elem(0, axes.len());
    let mut source = from;
    let mut target = to;
    'rows: loop {
        // SAFETY: as the caller promises.
        unsafe { copy_rows(source, target, outer, inner, size) };
        for axis in (0..axes.len()).rev() {
            let (length, from, to) = axes[axis];
            at[axis] += 1;
            source = source.wrapping_offset(from);
            target = target.wrapping_offset(to);
            if at[axis] < length {
                continue 'rows;
            }
            let back = -(length as isize);
            source = source.wrapping_offset(from * back);
            target = target.wrapping_offset(to * back);
            at[axis] = 0;
        }
        return;
    }
}

/// One axis of a copy: its length, and its strides in bytes at the source and at the target.
pub(super) type StridedRow = (usize, isize, isize);

/// Copies a box with two axes.
///
/// # Safety
/// As for [`copy`].
unsafe fn copy_rows(from: *const u8, to: *mut u8, outer: StridedRow, inner: StridedRow, size: usize) {
    let (rows, from_step, to_step) = outer;
    let row_bytes = inner.0 * size;
    let is_dense = inner.2 == size as isize && (rows == 1 || to_step == row_bytes as isize);
    // SAFETY: as the caller promises.
    unsafe {
        if is_dense && inner.1 == 0 {
            return repeat_along_rows(from, from_step, to, [rows, inner.0], size);
        }
        if is_dense && from_step == 0 {
            // All rows are equal, so each copy doubles them.
            copy_row(from, to, inner, size);
            let mut done = 1;
            while done < rows {
                to.add(done * row_bytes).copy_from_nonoverlapping(to, done.min(rows - done) * row_bytes);
                done *= 2;
            }
            return;
        }
        let element = size as isize;
        match (inner, outer) {
            ((_, from_step, _), (_, _, to_step)) if from_step == element && to_step == element => {
                transpose(from, to, outer, inner, size);
            }
            ((_, _, to_step), (_, from_step, _)) if from_step == element && to_step == element => {
                transpose(from, to, inner, outer, size);
            }
            _ => copy_lines(from, to, outer, inner, size),
        }
    }
}

/// Copies a box that is contiguous along `columns` at the source, and along `rows` at the target.
///
/// # Safety
/// As for [`copy`].
pub(super) unsafe fn transpose(
    from: *const u8,
    to: *mut u8,
    rows: StridedRow,
    columns: StridedRow,
    size: usize,
) {
    let table =
        Transposition { from, from_step: rows.1, to, to_step: columns.2, rows: rows.0, columns: columns.0 };
    // SAFETY: as the caller promises.
    unsafe {
        if (2..=4).contains(&rows.0)
            && columns.2 == (rows.0 * size) as isize
            && let Some(kernel) = by_size!(size, interleave)
        {
            let inputs = [Operand::array(from), Operand::scalar(&rows.1), Operand::scalar(&rows.0)];
            return kernel(&inputs, &[to], columns.0);
        }
        let copy_from = |row: usize, column: usize, end: usize| {
            let from = from.wrapping_offset(row as isize * rows.1).wrapping_add(column * size);
            let to = to.wrapping_offset(column as isize * columns.2).wrapping_add(row * size);
            let rows = (end - row, rows.1, rows.2);
            let columns = (columns.0 - column, columns.1, columns.2);
            let (outer, inner) = if rows.0 < columns.0 { (rows, columns) } else { (columns, rows) };
            copy_lines(from, to, outer, inner, size);
        };
        let [row, column] = table.copy_most(size);
        if [row, column] != [rows.0, columns.0] {
            copy_from(0, column, row);
            copy_from(row, 0, rows.0);
        }
    }
}

/// # Safety
/// As for [`copy`].
unsafe fn copy_lines(from: *const u8, to: *mut u8, outer: StridedRow, inner: StridedRow, size: usize) {
    let bytes = inner.0 * size;
    let is_contiguous = inner.1 == size as isize && inner.2 == size as isize;
    let step = outer.1.unsigned_abs().max(outer.2.unsigned_abs());
    // SAFETY: as the caller promises.
    unsafe {
        match bytes {
            2..4 if is_contiguous => return copy_short_rows::<2>(from, to, outer, bytes),
            4..8 if is_contiguous => return copy_short_rows::<4>(from, to, outer, bytes),
            8..16 if is_contiguous => return copy_short_rows::<8>(from, to, outer, bytes),
            16..32 if is_contiguous => return copy_short_rows::<16>(from, to, outer, bytes),
            32..=64 if is_contiguous => return copy_short_rows::<32>(from, to, outer, bytes),
            _ => {}
        }
        // Other very short rows are copied column by column, if they stay in the cache meanwhile.
        let is_narrow = inner.0 < 8 && outer.0 >= 16 && step <= 256 && outer.0 * step <= 1 << 17;
        let ((lines, from_step, to_step), line) = if is_narrow { (inner, outer) } else { (outer, inner) };
        // The CPU does not foresee the jump from a short row to one on another page.
        const AHEAD: isize = 4;
        let prefetches = is_contiguous && bytes <= 1024 && step >= 2048;
        let (far, far_step) =
            if from_step.unsigned_abs() == step { (from, from_step) } else { (to.cast_const(), to_step) };
        for at in 0..lines as isize {
            if prefetches {
                prefetch(far.wrapping_offset((at + AHEAD) * far_step), bytes);
            }
            copy_row(from.offset(at * from_step), to.offset(at * to_step), line, size);
        }
    }
}

/// Copies rows of `WIDTH` to `2 * WIDTH` bytes, each in two moves that overlap. That is faster than a call of `memcpy`.
///
/// # Safety
/// As for [`copy`].
unsafe fn copy_short_rows<const WIDTH: usize>(from: *const u8, to: *mut u8, rows: StridedRow, bytes: usize) {
    for row in 0..rows.0 as isize {
        for at in [0, bytes - WIDTH] {
            // SAFETY: as the caller promises.
            unsafe {
                to.offset(row * rows.2)
                    .add(at)
                    .copy_from_nonoverlapping(from.offset(row * rows.1).add(at), WIDTH);
            }
        }
    }
}

/// Fills consecutive rows at `to`, each with one element. These elements are `from_step` bytes apart.
///
/// # Safety
/// As for [`copy`].
pub(super) unsafe fn repeat_along_rows(
    from: *const u8,
    from_step: isize,
    to: *mut u8,
    [rows, length]: [usize; 2],
    size: usize,
) {
    // SAFETY: as the caller promises.
    unsafe {
        if let Some(kernel) = by_size!(size, repeat) {
            return kernel(
                &[Operand::array(from), Operand::scalar(&from_step), Operand::scalar(&length)],
                &[to],
                rows,
            );
        }
        for row in 0..rows {
            copy_row(
                from.offset(row as isize * from_step),
                to.add(row * length * size),
                (length, 0, size as isize),
                size,
            );
        }
    }
}

compiled_twice!(repeat, repeat_loop, <T>, ());
compiled_twice!(every_nth, every_nth_loop, <T>, ());
compiled_twice!(interleave, interleave_loop, <T>, ());

#[inline(always)]
unsafe fn repeat_loop<T: Copy>(call: LoopCall<'_>) {
    const GROUP: usize = 8;
    // SAFETY: as the caller promises.
    unsafe {
        let from = call.inputs[0].start;
        let step = call.first::<isize>(1);
        let length = call.first::<usize>(2);
        let start = call.outputs[0].cast::<T>();
        for row in 0..call.count {
            let element = from.offset(row as isize * step).cast::<T>().read_unaligned();
            let to = start.add(row * length);
            let fill = |at: usize| to.add(at).cast::<[T; GROUP]>().write_unaligned([element; GROUP]);
            if length > 2 * GROUP {
                (0..length / GROUP).for_each(|group| fill(group * GROUP));
                fill(length - GROUP);
            } else if (call.count - row) * length >= GROUP {
                // A group may reach into the next rows, which are written later.
                fill(0);
                fill(length.saturating_sub(GROUP));
            } else {
                (0..length).for_each(|at| to.add(at).write_unaligned(element));
            }
        }
    }
}

/// Copies every second, third or fourth element, such as one color of an image, or a reversed row. A constant step lets
/// the compiler use vector instructions.
#[inline(always)]
unsafe fn every_nth_loop<T: Copy>(call: LoopCall<'_>) {
    let from = call.inputs[0].start;
    let to = call.outputs[0];
    let size = size_of::<T>() as isize;
    // SAFETY: as the caller promises.
    unsafe {
        match call.first::<isize>(1) / size {
            -1 => one_by_one::<T>(from, to, call.count, -size, size),
            2 => one_by_one::<T>(from, to, call.count, 2 * size, size),
            3 => one_by_one::<T>(from, to, call.count, 3 * size, size),
            _ => one_by_one::<T>(from, to, call.count, 4 * size, size),
        }
    }
}

/// Takes turns among two, three or four rows, such as the colors of an image. The operands are the first row, the
/// distance between the rows, and their number.
#[inline(always)]
unsafe fn interleave_loop<T: Copy>(call: LoopCall<'_>) {
    // SAFETY: as the caller promises.
    unsafe {
        let from = call.inputs[0].start.cast::<T>();
        let to = call.outputs[0].cast::<T>();
        let step = call.first::<isize>(1);
        macro_rules! of_rows {
            ($rows:literal) => {
                for k in 0..call.count {
                    for row in 0..$rows {
                        let element = from.byte_offset(row as isize * step).add(k).read_unaligned();
                        to.add(k * $rows + row).write_unaligned(element);
                    }
                }
            };
        }
        match call.first::<usize>(2) {
            2 => of_rows!(2),
            3 => of_rows!(3),
            _ => of_rows!(4),
        }
    }
}

#[inline(always)]
unsafe fn one_by_one<T>(from: *const u8, to: *mut u8, count: usize, from_step: isize, to_step: isize) {
    for k in 0..count as isize {
        // SAFETY: as the caller promises.
        unsafe {
            // Borrowed memory and the fields of records need not be aligned.
            let element = from.offset(k * from_step).cast::<T>().read_unaligned();
            to.offset(k * to_step).cast::<T>().write_unaligned(element);
        }
    }
}

/// # Safety
/// As for [`copy`].
pub(super) unsafe fn copy_row(
    from: *const u8,
    to: *mut u8,
    (count, from_step, to_step): StridedRow,
    size: usize,
) {
    // SAFETY: as the caller promises.
    unsafe {
        if from_step == size as isize && to_step == size as isize {
            return std::ptr::copy_nonoverlapping(from, to, size * count);
        }
        if count >= 32
            && to_step == size as isize
            && [-to_step, 2 * to_step, 3 * to_step, 4 * to_step].contains(&from_step)
            && let Some(kernel) = by_size!(size, every_nth)
        {
            return kernel(&[Operand::array(from), Operand::scalar(&from_step)], &[to], count);
        }
        match size {
            1 => one_by_one::<u8>(from, to, count, from_step, to_step),
            2 => one_by_one::<u16>(from, to, count, from_step, to_step),
            4 => one_by_one::<u32>(from, to, count, from_step, to_step),
            8 => one_by_one::<u64>(from, to, count, from_step, to_step),
            16 => one_by_one::<u128>(from, to, count, from_step, to_step),
            _ => {
                for k in 0..count as isize {
                    std::ptr::copy_nonoverlapping(from.offset(k * from_step), to.offset(k * to_step), size);
                }
            }
        }
    }
}
