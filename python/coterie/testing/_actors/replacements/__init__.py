"""What actors get in the place of real clocks, locks, threads, clients and databases, and what escapes that."""

# A module imports only from the rows below its own.
#
#   escapes  frameworks         what escapes the simulation; AnyIO, Starlette and SQLAlchemy
#   databases  module_state     SQLite and PostgreSQL; locks, queues and executors from before the test
#   twins  outside  fixtures    clients and their objects from before the test; real threads; keys from before it
#   imports                     runs an import outside the simulation
#   clients  patches  recipes   the clients of actors; simulated locks and threads; opens an object again
#   cores  clocks               makes each request a step; replaces the clocks and `flock` themselves
#   file_locks  real_clocks     the locks of `flock`; names the clocks of SQL, which are not simulated
#   bystanders                  what real threads can reach
