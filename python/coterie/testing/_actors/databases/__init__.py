"""Real databases in a simulation: statements are effects, a wait for a lock lets others run, and a crash rolls back."""

# A module imports only from the rows below its own.
#
#   resets             restores the rows after each run
#   postgres  sqlite   the drivers
#   sessions           waits for the locks of PostgreSQL
#   statements         what both drivers do around a statement
