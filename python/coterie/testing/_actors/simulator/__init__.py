"""The simulator: runs one thread at a time in simulated time, records its steps, and applies their faults."""

# A module imports only from the rows below its own.
#
#   simulation  watchdog          steps and their faults; ends a test whose own thread is stuck
#   leases  models                what a fault must outlast; what is named as atomic
#   plans  objects                which fault strikes at which step; looks into the user's objects
#   events  scheduler  outcomes   what has happened, and where; who runs next, and the time; how actors and jobs end
#   statements  monitoring        the user's source; the interpreter's events
