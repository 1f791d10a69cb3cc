//! Traverses expressions, and replaces their nodes.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::expression::{Expression, ExpressionNode, Op};
use super::view::Axis;

/// Returns all nodes reachable from `roots` in topological order. Each node appears once, after its inputs.
pub fn order(roots: &[Expression]) -> Vec<Expression> {
    order_without(roots, |_| false)
}

/// Like [`order`], but does not visit the nodes for which `skips` returns true.
pub(super) fn order_without(roots: &[Expression], skips: impl Fn(&Expression) -> bool) -> Vec<Expression> {
    let mut sorted = Vec::new();
    let mut known = BTreeSet::new();
    let mut stack: Vec<(Expression, bool)> = roots.iter().map(|root| (Arc::clone(root), false)).collect();
    while let Some((node, is_ready)) = stack.pop() {
        if is_ready {
            sorted.push(node);
        } else if !skips(&node) && known.insert(Arc::as_ptr(&node)) {
            // Push the node below its inputs, so that it is popped again after all of them.
            stack.push((Arc::clone(&node), true));
            stack.extend(node.inputs.iter().map(|input| (Arc::clone(input), false)));
        }
    }
    sorted
}

/// Returns `root` with some of its nodes replaced. `others` lists the replacements as `(old, new)` pairs.
pub fn replaced(root: &Expression, others: &[(Expression, Expression)]) -> Expression {
    let others: BTreeMap<_, _> = others.iter().map(|(old, new)| (Arc::as_ptr(old), new)).collect();
    let roots = std::slice::from_ref(root);
    rewritten(roots, &order(roots), |old, _| others.get(&Arc::as_ptr(old)).copied().cloned()).remove(0)
}

/// Rewrites expressions bottom-up. `change` receives the original node and the node with its rewritten
/// inputs, and may return a replacement. `order` lists all nodes in topological order.
pub(super) fn rewritten(
    roots: &[Expression],
    order: &[Expression],
    mut change: impl FnMut(&Expression, &Expression) -> Option<Expression>,
) -> Vec<Expression> {
    let mut known: BTreeMap<*const ExpressionNode, Expression> = BTreeMap::new();
    for node in order {
        let inputs: Vec<_> =
            node.inputs.iter().map(|input| Arc::clone(&known[&Arc::as_ptr(input)])).collect();
        // Nodes are identified by their address, so a node with unchanged inputs must be reused, not copied.
        let is_same = node.inputs.iter().zip(&inputs).all(|(old, new)| Arc::ptr_eq(old, new));
        let new = if is_same { Arc::clone(node) } else { node.with_inputs(&node.shape, inputs) };
        known.insert(Arc::as_ptr(node), change(node, &new).unwrap_or(new));
    }
    roots.iter().map(|root| Arc::clone(&known[&Arc::as_ptr(root)])).collect()
}

/// Merges equal operations on the same inputs into one node, so that they are computed only once.
pub(super) fn deduplicated(roots: &[Expression]) -> Vec<Expression> {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Operation {
        Constant(Vec<u8>),
        Map(Box<str>),
        View(Vec<Axis>),
        Reshape,
        Fold(&'static str, Vec<bool>),
    }
    let mut known = BTreeMap::new();
    let results: BTreeSet<_> = roots.iter().map(Arc::as_ptr).collect();
    rewritten(roots, &order(roots), |old, node| {
        let operation = match &node.op {
            // Roots are never merged, because each final result needs its own memory.
            _ if results.contains(&Arc::as_ptr(old)) => return None,
            Op::Memory(_) => Operation::Constant(node.constant()?.to_vec()),
            Op::Map(name, _) => Operation::Map(name.clone()),
            Op::View(axes) => Operation::View(axes.clone()),
            Op::Reshape => Operation::Reshape,
            Op::Fold(fold, reduced) => Operation::Fold(fold.name(), reduced.clone()),
            _ => return None,
        };
        let inputs: Vec<_> = node.inputs.iter().map(Arc::as_ptr).collect();
        let key = (inputs, operation, node.shape.clone(), node.dtype);
        Some(Arc::clone(known.entry(key).or_insert_with(|| Arc::clone(node))))
    })
}
