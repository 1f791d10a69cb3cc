"""Files, Zarr stores and other objects that arrays read in parts. Start at `reading`."""
