"""Writes a Zarr array while another thread has almost imported `zarr.buffer`, and prints the stored values."""

import importlib
import sys
import tempfile
import threading
from importlib.machinery import SourceFileLoader
from unittest import mock

import zarr

import coterie.array as da

is_almost_imported = threading.Event()
is_written = threading.Event()
exec_module = SourceFileLoader.exec_module


def exec_module_and_pause(loader, module):
    exec_module(loader, module)
    if module.__name__ == "zarr.buffer":
        is_almost_imported.set()
        is_written.wait(2)  # the writer may also wait for the import


with tempfile.TemporaryDirectory() as directory:
    target = zarr.create_array(directory, shape=(4,), chunks=(2,), dtype="i8")
    # Another release of Zarr may have imported the package already.
    sys.modules.pop("zarr.buffer", None)
    vars(zarr).pop("buffer", None)
    with mock.patch.object(SourceFileLoader, "exec_module", exec_module_and_pause):
        threading.Thread(target=importlib.import_module, args=["zarr.buffer"]).start()
        is_almost_imported.wait()
        da.arange(4, chunks=2).store(target)
        is_written.set()
    print(target[:].tolist())
