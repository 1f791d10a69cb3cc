//! The compiler: it turns expressions over a box into a list of loops over tiles. Views need no loops: they
//! become part of the addresses at which memory is read.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::{mem, slice};

use super::boxes::{BoxIndex, Cuts, Region, box_count, region, whole};
use super::dots::{LONGEST_IN_ORDER, Summed, TERM};
use super::dtype::DType;
use super::expression::{Expression, FinishedResults, Op, memory_of};
use super::fold::Fold;
use super::kernel::Fusible;
use super::memory::{ElementMemory, strides};
use super::program::{
    CallSite, ChunkedArray, ChunkedArrays, Leaf, LeafSource, Program, ProgramPiece, RowOperation, SiteInputs,
    Step,
};
use super::shifts;
use super::view::{Address, Axis, compose, identity, read_part, read_region};

/// The result of a compilation.
type Compiled<T> = Result<T, PinnedExpression>;

/// A compilation error: this expression must first be computed in a pass of its own.
pub(super) struct PinnedExpression(pub(super) Expression);

/// The minimum number of elements that justifies a separate program.
const PART: usize = 1 << 12;
pub(super) const PARTS: usize = 256;

impl ProgramPiece {
    /// Compiles expressions of one shape. Those whose index is in `summed` are terms, which are summed within each tile.
    pub(super) fn new(
        expressions: &[Expression],
        summed: &BTreeMap<usize, Summed>,
        done: &FinishedResults,
        arrays: &mut ChunkedArrays,
    ) -> Compiled<Self> {
        let shape = &expressions[0].shape;
        let mut compiler = Compiler::new(shape, done, arrays);
        let compile = |compiler: &mut Compiler<'_>, within: Region| {
            let mut program =
                compiler.summing_program(within, expressions, summed, &identity(shape.len()))?;
            // `shifts::join` must run before `finish`, because `shifts::join` cannot handle fused steps.
            shifts::join(&mut program);
            Ok(program.finish())
        };
        let program = compile(&mut compiler, whole(shape))?;
        let mut sites = mem::take(&mut compiler.sites);
        find_last_readers(&mut sites, &program);
        // Split the box into parts only if no function is called, because a function's blocks already divide the box.
        let programs = match sites.is_empty().then(|| parts_of(shape, &program)).flatten() {
            Some(parts) => {
                parts.into_iter().map(|part| compile(&mut compiler, part)).collect::<Result<_, _>>()?
            }
            None => vec![program],
        };
        let site_index = BoxIndex::new(&sites.iter().map(|site| &site.within[..]).collect::<Vec<_>>());
        Ok(Self { shape: shape.clone(), programs, sites, site_index })
    }
}

/// Splits a box into regions that each overlap at most one part of each assembled array. A padded array can
/// then be read in place, except at its edges. Returns `None` if splitting is not worthwhile.
fn parts_of(shape: &[usize], program: &Program) -> Option<Vec<Region>> {
    let mut cuts = vec![BTreeSet::new(); shape.len()];
    let mut left = vec![program];
    while let Some(program) = left.pop() {
        for (cuts, range) in cuts.iter_mut().zip(&program.within) {
            cuts.extend([range.start, range.end]);
        }
        for leaf in &program.leaves {
            let LeafSource::Parts(parts, _) = &leaf.source else { continue };
            left.extend(parts);
        }
    }
    let cuts: Cuts = cuts.into_iter().map(Vec::from_iter).collect();
    // Each part is compiled separately, which pays off only if there are few parts with many elements each.
    let count = box_count(&cuts);
    let most = PARTS.min(shape.iter().product::<usize>() / PART);
    let divides_rows = program.whole_row.is_some() && cuts[cuts.len() - 1].len() > 2;
    ((2..=most).contains(&count) && !divides_rows)
        .then(|| (0..count).map(|part| region(&cuts, part)).collect())
}

/// Fills in [`CallSite::finished`]. `program` runs after all of the functions have been called.
fn find_last_readers(sites: &mut [CallSite], program: &Program) {
    let mut last_readers = BTreeMap::new();
    for (reader, site) in sites.iter().enumerate() {
        let SiteInputs::Elementwise(inputs) = &site.inputs else { continue };
        last_readers.extend(inputs.iter().flat_map(Program::sites).map(|site| (site, reader)));
    }
    // Results that the program itself reads must stay until the end of the task.
    for site in program.sites() {
        last_readers.remove(&site);
    }
    for (site, reader) in last_readers {
        sites[reader].finished.push(site);
    }
}

/// Identifies a value by its expression and the view through which it is read. The key refers to an index table
/// by its address only. The table must therefore outlive the key, or another table could reuse the address.
pub(super) type ValueKey = (usize, Vec<[isize; 4]>);

pub(super) fn value_key(node: &Expression, axes: &[Axis]) -> ValueKey {
    let axis = |axis: &Axis| match axis {
        Axis::Fixed(at) => [0, *at as isize, 0, 0],
        Axis::Along { dim, start, step } => [1, *dim as isize, *start, *step],
        Axis::Table { dim, at } => [2, *dim as isize, at.as_ptr().addr() as isize, at.len() as isize],
    };
    (Arc::as_ptr(node).addr(), axes.iter().map(axis).collect())
}

struct Compiler<'a> {
    shape: &'a [usize],
    done: &'a FinishedResults,
    arrays: &'a mut ChunkedArrays,
    /// The program that is being compiled.
    program: Program,
    /// The values already compiled into `program`. The axes keep the index tables that the keys refer to alive.
    known: BTreeMap<ValueKey, (usize, Vec<Axis>)>,
    /// The call sites, which all programs of a [`ProgramPiece`] share.
    sites: Vec<CallSite>,
    /// Maps a call site's `ValueKey` and the bounds of its box to the site's index in `sites`.
    known_sites: BTreeMap<(ValueKey, Vec<[usize; 2]>), usize>,
}

impl<'a> Compiler<'a> {
    fn new(shape: &'a [usize], done: &'a FinishedResults, arrays: &'a mut ChunkedArrays) -> Self {
        Self {
            shape,
            done,
            arrays,
            program: Program::default(),
            known: BTreeMap::new(),
            sites: Vec::new(),
            known_sites: BTreeMap::new(),
        }
    }

    /// Compiles `nodes` to a separate program for the box `within`. `axes` maps indices in the box to indices
    /// in the nodes. The caller must call [`Program::finish`].
    fn program(&mut self, within: Region, nodes: &[Expression], axes: &[Axis]) -> Compiled<Program> {
        self.summing_program(within, nodes, &BTreeMap::new(), axes)
    }

    fn summing_program(
        &mut self,
        within: Region,
        nodes: &[Expression],
        summed: &BTreeMap<usize, Summed>,
        axes: &[Axis],
    ) -> Compiled<Program> {
        // Programs can be nested, so save the enclosing program while this one is compiled.
        let enclosing =
            mem::replace(&mut self.program, Program { within, summed: summed.clone(), ..Program::default() });
        let known = mem::take(&mut self.known);
        for (result, node) in nodes.iter().enumerate() {
            let value = match summed.get(&result) {
                Some(summed) => self.dots(*summed, node, axes)?,
                None => self.value(node, axes)?,
            };
            self.program.results.push(value);
        }
        self.known = known;
        Ok(mem::replace(&mut self.program, enclosing))
    }

    fn values(&mut self, nodes: &[Expression], axes: &[Axis]) -> Compiled<Vec<usize>> {
        nodes.iter().map(|node| self.value(node, axes)).collect()
    }

    /// Compiles `node` as viewed through `axes`, and returns the index of its value.
    fn value(&mut self, node: &Expression, axes: &[Axis]) -> Compiled<usize> {
        let key = value_key(node, axes);
        if let Some((value, _)) = self.known.get(&key) {
            return Ok(*value);
        }
        let size = node.dtype.size();
        let value = if let Some(memory) = memory_of(node, self.done) {
            let address = Address::new(axes, &memory.strides, self.shape.len());
            // The loops read through raw pointers, so this is where a wrong index is caught.
            let fits = address.fits(&self.program.within, &memory, size);
            assert!(fits, "an expression reads outside of its memory");
            self.leaf(LeafSource::Memory(memory), address, size)
        } else {
            let numbered = || Address::new(axes, &strides(&node.shape, 1), self.shape.len());
            match &node.op {
                Op::Count => self.leaf(LeafSource::Count, numbered(), size),
                Op::Random(law, seed) => self.leaf(LeafSource::Random(*law, seed.clone()), numbered(), size),
                Op::Map(name, kernel) => {
                    let known = match &**name {
                        // Fused loops exist only for doubles.
                        _ if node.dtype != DType::F64 => None,
                        "sin" => Some(Fusible::Sine),
                        "cos" => Some(Fusible::Cosine),
                        "multiply" | TERM => Some(Fusible::Product),
                        "add" => Some(Fusible::Sum),
                        "subtract" => Some(Fusible::Difference),
                        _ => None,
                    };
                    let inputs = self.values(&node.inputs, axes)?;
                    let value = self.numbered(size);
                    let outputs = vec![value];
                    self.program.steps.push(Step::Apply { kernel: *kernel, known, inputs, outputs, more: 0 });
                    value
                }
                Op::RowFold(fold) => {
                    self.rows(RowOperation::Reduce(fold.known_loops(node.inputs[0].dtype)), node, axes)?
                }
                Op::NestedFold(fold) => self.nested(*fold, node, axes)?,
                Op::RowScan(fold) => self.rows(RowOperation::Scan(*fold, node.dtype), node, axes)?,
                Op::View(inner) => self.value(&node.inputs[0], &compose(inner, axes, self.shape))?,
                Op::Assemble(boxes) => self.parts(node, boxes, axes)?,
                Op::Call(call) if !call.is_whole() => {
                    let site = self.site(node, axes)?;
                    // The address only guides the shape of the tiles. Most chunks are in C order.
                    let is_strided = axes.iter().all(|axis| !matches!(axis, Axis::Table { .. }));
                    let address =
                        if call.has_chunks() && is_strided { numbered() } else { Address::default() };
                    self.leaf(LeafSource::Site(site), address, size)
                }
                // Reductions, running sums, reshapes and functions of whole arrays need their own pass.
                _ => return Err(PinnedExpression(Arc::clone(node))),
            }
        };
        self.known.insert(key, (value, axes.to_vec()));
        Ok(value)
    }

    fn rows(&mut self, operation: RowOperation, node: &Expression, axes: &[Axis]) -> Compiled<usize> {
        assert!(node.shape == self.shape && axes == identity(axes.len()), "rows are read through a view");
        self.program.whole_row = node.shape.last().copied();
        if matches!(node.op, Op::RowFold(Fold::Sum)) && node.inputs[0].is_pending_term(self.done) {
            return self.dots(Summed::Rows, &node.inputs[0], axes);
        }
        let of = self.value(&node.inputs[0], axes)?;
        let value = self.numbered(node.dtype.size());
        self.program.steps.push(Step::Rows { operation, of, value });
        Ok(value)
    }

    fn dots(&mut self, summed: Summed, term: &Expression, axes: &[Axis]) -> Compiled<usize> {
        // A square has a single input, which serves as both factors.
        let vector = term.inputs.get(1).and_then(|factor| self.repeated_row(factor, axes));
        let inputs = self.values(&term.inputs[..term.inputs.len() - usize::from(vector.is_some())], axes)?;
        let value = self.numbered(DType::F64.size());
        self.program.steps.push(Step::Dots { summed, inputs, vector, value });
        Ok(value)
    }

    /// Returns the memory of the row that `node` repeats, if it is one contiguous row that covers the box.
    fn repeated_row(&self, node: &Expression, axes: &[Axis]) -> Option<ElementMemory> {
        let Some(memory) = memory_of(node, self.done) else {
            let Op::View(inner) = &node.op else { return None };
            return self.repeated_row(&node.inputs[0], &compose(inner, axes, self.shape));
        };
        let size = node.dtype.size();
        let address = Address::new(axes, &memory.strides, self.shape.len());
        let (step, outer) = address.steps.split_last()?;
        let is_row = *step == size as isize
            && outer.iter().all(|step| *step == 0)
            && address.tables.iter().all(Option::is_none)
            && address.fits(&self.program.within, &memory, size);
        is_row.then(|| memory.with(memory.start.wrapping_offset(address.base), vec![*step]))
    }

    fn nested(&mut self, fold: Fold, node: &Expression, axes: &[Axis]) -> Compiled<usize> {
        assert!(node.shape == self.shape && axes == identity(axes.len()), "rows are read through a view");
        let input = &node.inputs[0];
        let mut compiler = Compiler::new(&input.shape, self.done, self.arrays);
        let is_term = input.is_pending_term(self.done);
        let is_short_product = matches!(&input.op, Op::Map(name, _) if matches!(&**name, "multiply" | "square"))
            && input.dtype == DType::F64
            && input.shape[axes.len()] <= LONGEST_IN_ORDER
            && memory_of(input, self.done).is_none();
        let is_dot = fold == Fold::Sum && (is_term || is_short_product);
        let along = if is_term { Summed::Rows } else { Summed::RowsInOrder };
        let summed = is_dot.then_some((0, along)).into_iter().collect();
        let mut program = compiler.summing_program(
            whole(&input.shape),
            &node.inputs,
            &summed,
            &identity(input.shape.len()),
        )?;
        assert!(compiler.sites.is_empty(), "nested rows call a function");
        program.whole_row = input.shape.last().copied();
        let source = LeafSource::Nested(
            Box::new(program.finish()),
            fold.known_loops(if is_dot { DType::F64 } else { input.dtype }),
        );
        Ok(self.leaf(source, Address::default(), node.dtype.size()))
    }

    fn numbered(&mut self, size: usize) -> usize {
        self.program.sizes.push(size);
        self.program.sizes.len() - 1
    }

    fn leaf(&mut self, source: LeafSource, address: Address, size: usize) -> usize {
        let value = self.numbered(size);
        self.program.steps.push(Step::Load { leaf: self.program.leaves.len(), value });
        self.program.leaves.push(Leaf { source, address });
        value
    }

    fn parts(&mut self, node: &Expression, boxes: &[Region], axes: &[Axis]) -> Compiled<usize> {
        let mut met = Vec::new();
        let own = &self.program.within;
        let around = if own.iter().any(Range::is_empty) { Vec::new() } else { read_region(axes, own) };
        for (part, input) in boxes.iter().zip(&node.inputs) {
            // Skip parts outside the region early: an array may consist of thousands of files.
            if around.iter().zip(part).any(|(read, part)| read.end <= part.start || part.end <= read.start) {
                continue;
            }
            // A list of indices may jump between parts, so the elements that are read from one part might not
            // form a box. In that case, the assembled array must be computed first.
            let mut lengths = axes.iter().zip(input.shape.iter().zip(&node.shape));
            if lengths.any(|(axis, (length, all))| matches!(axis, Axis::Table { .. }) && length != all) {
                return Err(PinnedExpression(Arc::clone(node)));
            }
            let Some((within, inner)) = read_part(part, axes, own) else { continue };
            if within == *own {
                met.clear(); // this part overwrites all earlier parts
            }
            met.push((within, inner, input));
        }
        // If a single part covers the whole box, compile it inline. This avoids copying it into the tile.
        if let [(within, inner, expression)] = &met[..]
            && within == own
        {
            return self.value(expression, inner);
        }
        let mut programs = Vec::new();
        for (within, inner, part) in met {
            programs.push(self.program(within, slice::from_ref(part), &inner)?.finish());
        }
        let index = BoxIndex::new(&programs.iter().map(|program| &program.within[..]).collect::<Vec<_>>());
        Ok(self.leaf(LeafSource::Parts(programs, index), Address::default(), node.dtype.size()))
    }

    /// Returns the index of the site that calls the function of `node`, and adds the site if it is new.
    fn site(&mut self, node: &Expression, axes: &[Axis]) -> Compiled<usize> {
        let within = self.program.within.clone();
        let key = (value_key(node, axes), within.iter().map(|range| [range.start, range.end]).collect());
        if let Some(number) = self.known_sites.get(&key) {
            return Ok(*number);
        }
        // An elementwise function reads its inputs at the same indices as its result. Other functions need
        // whole blocks of their inputs, regardless of the box that is being compiled.
        let inputs = if node.as_call().is_elementwise() {
            let compile = |input| self.program(within.clone(), input, axes).map(Program::finish);
            SiteInputs::Elementwise(node.inputs.chunks(1).map(compile).collect::<Compiled<_>>()?)
        } else {
            SiteInputs::Chunks(self.chunked(node)?)
        };
        self.known_sites.insert(key, self.sites.len());
        let node = Arc::clone(node);
        let axes = axes.to_vec();
        self.sites.push(CallSite { node, axes, within, inputs, finished: Vec::new() });
        Ok(self.sites.len() - 1)
    }

    /// Compiles the inputs of a source or block function. This happens only once, and all readers share the result.
    fn chunked(&mut self, node: &Expression) -> Compiled<Arc<ChunkedArray>> {
        let address = Arc::as_ptr(node).addr();
        if !self.arrays.contains_key(&address) {
            let compile = |input| ProgramPiece::new(input, &BTreeMap::new(), self.done, self.arrays);
            let inputs = node.inputs.chunks(1).map(compile).collect::<Compiled<_>>()?;
            self.arrays.insert(address, Arc::new(ChunkedArray { node: Arc::clone(node), inputs }));
        }
        Ok(Arc::clone(&self.arrays[&address]))
    }
}
