"""Tests of applications: ordinary functions run as actors, one at a time, against a simulated cluster.

Terms
-----
- A *step* is a numbered point at which a fault can strike a thread, such as a request to the cluster or a sleep.
- A *part* is a further such point between two steps, such as a database statement.
- An *effect* is what other actors or the clock can notice: a request, a sleep, or the use of something that is shared.
- A *turn* is a stretch in which one simulated thread runs, while all others wait.
- A *switch* is a forced context switch: a thread lets the others run first.
- A *rival* of a thread is another thread that could run instead.
- A *twin* is a simulated process's own copy of a client, a lock or a queue that was opened outside of that process.
- A *bystander* is a real thread or an asyncio task from before the test.
"""

# A module imports only from the rows below its own.
#
#   search                          the decorator; tries seeds and single faults, and reports the first failure
#   runs  exploration  causes       prepares the process and runs the test; the systematic search; a report's last line
#   shrinking  world  tracing       `world`: what a test sees; the parts of steps
#   playing  escapes  effects       the animation of a run; what escapes the simulation; which steps are worth a fault
#   report  frameworks  values      the story of a run; AnyIO, Starlette and SQLAlchemy; what statements read and write
#   accesses                        what a statement uses
#   time_travel                     keeps time-machine from crashing
#   databases  module_state         SQLite and PostgreSQL; locks, queues and executors from before the test
#   real_clocks                     names the clocks that are not simulated
#   twins  outside  fixtures        clients and their objects from before the test; real threads; keys from before it
#   imports                         runs an import outside the simulation
#   clients  patches  recipes       the clients of actors; simulated clocks, locks, threads; opens an object again
#   cores  file_locks  watchdog     makes each request a step; the locks of `flock`; ends a test whose own thread is stuck
#   simulation                      steps: records them, and applies their faults
#   leases  bystanders  models      what a fault must outlast; what real threads can reach; what is named as atomic
#   objects                         looks into the user's objects
#   plans  statements  monitoring   which fault strikes at which step; the user's source; the interpreter's events
#   events  scheduler  outcomes     what has happened, and where; who runs next, and the time; how actors and jobs end
