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

A seed chooses the steps at which faults occur, and a saved failure replays only while their numbers stay the same.
That is why parts are numbered separately.
"""

# A module imports only from the rows below its own.
#
#   search                     the decorator; tries seeds and single faults, and reports the first failure
#   verdicts                   decides whether runs that have passed prove anything
#   runs  exploration          prepares the process and runs the test; the systematic search
#   world  shrinking           what a test sees; looks for fewer and simpler faults
#   readings                   finds the values that a test reads
#   instrumentation  reports   watches the user's code; describes a run
#   replacements               simulated clocks, locks, threads, clients and databases
#   simulator                  threads, time, steps and faults
