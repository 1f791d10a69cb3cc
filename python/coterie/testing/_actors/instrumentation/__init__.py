"""Watches the user's code while it runs: where it can be interrupted, and which shared objects it uses."""

# A module imports only from the rows below its own.
#
#   tracing              the parts of steps
#   effects  real_locks  which steps are worth a fault; where a thread must not wait
#   values               what statements read and write
#   accesses             what a statement uses
