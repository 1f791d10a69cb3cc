//! The state machine of a job's life.

mod format;
