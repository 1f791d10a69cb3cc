"""Writing arrays to files, and reading Zarr and HDF5 files by name."""
