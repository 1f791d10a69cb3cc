"""What an array is, and how it is computed. Nothing here imports the other directories."""
