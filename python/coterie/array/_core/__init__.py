"""The state of an array, and its computation. Nothing here imports the other directories."""
