"""Describes a run to the test's author, as text and as an animation."""

# A module imports only from the rows below its own.
#
#   causes  playing         a report's last line; the animation of a run
#   report  store_history   the story of a run; the keys and locks at each revision
