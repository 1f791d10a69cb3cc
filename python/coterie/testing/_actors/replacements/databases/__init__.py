"""Real databases in a simulation: statements are effects, a wait for a lock lets others run, and a crash rolls back."""

# A module imports only from the rows below its own.
#
#   resets                              which databases are restored after each run
#   postgres_snapshot  sqlite_snapshot  restore the rows of one database
#   postgres  sqlite                    the drivers
#   sessions  sqlite_locks              wait for the locks of PostgreSQL and of SQLite
#   statements                          what both drivers do around a statement
