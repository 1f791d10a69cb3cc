//! What the caller of a computation chooses.

#![forbid(unsafe_code)]

use std::sync::Arc;

use super::error::FunctionFailure;

/// A computation's resource limits and progress observer.
#[derive(Clone, Copy)]
pub struct SolveSettings<'a> {
    /// The number of threads. With 0, all work runs on the calling thread, including users' functions.
    pub threads: usize,
    /// The number of threads for passes that read remote sources. Applies only if it exceeds `threads`.
    pub remote_threads: usize,
    /// The number of bytes that the computation may add to the memory of the process; `None` means no limit.
    pub limit: Option<usize>,
    /// Whether a step that cannot be made to fit into `limit` runs all the same, instead of failing.
    pub may_exceed_limit: bool,
    /// Whether final results that do not fit into memory may be stored in files, as intermediate results are.
    pub spills_results: bool,
    /// Receives the progress, and may cancel the computation.
    pub watch: &'a ComputeObserver<'a>,
    /// Each thread that runs functions does its work inside this.
    pub wrapper: Option<&'a ThreadWrapper>,
}

impl Default for SolveSettings<'_> {
    fn default() -> Self {
        Self {
            threads: 0,
            remote_threads: 0,
            limit: None,
            may_exceed_limit: false,
            spills_results: false,
            watch: &|_| Ok(()),
            wrapper: None,
        }
    }
}

/// Calls the work of a thread, with any set-up and clean-up around it.
pub type ThreadWrapper = Arc<dyn Fn(Box<dyn FnOnce() + '_>) + Send + Sync>;

/// A progress callback. It is called regularly on the thread that waits for the results, with the fraction of
/// the current pass that is done. If it returns an error, the computation is cancelled.
pub type ComputeObserver<'a> = dyn Fn(f64) -> Result<(), FunctionFailure> + Sync + 'a;
