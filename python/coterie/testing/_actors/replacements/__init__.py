"""What actors get in the place of real clocks, locks, threads, clients and databases, and what escapes that."""

# A module imports only from the rows below its own.
#
#   escapes  frameworks         what escapes the simulation; AnyIO, Starlette and SQLAlchemy
#   databases  module_state     SQLite and PostgreSQL; locks, queues and executors from before the test
#   twins  outside  fixtures    clients and their objects from before the test; real threads; keys from before it
#   imports  time_travel        runs an import outside the simulation; keeps time-machine from crashing
#   clients  patches  recipes   the clients of actors; simulated clocks, locks, threads; opens an object again
#   cores  file_locks           makes each request a step; the locks of `flock`
#   real_clocks  bystanders     names the clocks that are not simulated; what real threads can reach
