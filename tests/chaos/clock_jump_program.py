"""A single member whose clock jumps ahead. It prints what it logs about that. `test_clock_jumps.py` starts it."""

import logging
import os
import sys
import time
from pathlib import Path

import coterie


class Exit(logging.Handler):
    def emit(self, record):
        if "jumped" in record.getMessage():
            print(record.getMessage(), flush=True)  # noqa: T201 - the test reads it
            os._exit(0)


logging.getLogger("coterie").addHandler(Exit())
with coterie.Member("a", listen="127.0.0.1:0", data_dir=sys.argv[1], secret=b"s" * 32, timeout=60) as member:
    member.kv.put("session", "", ttl=3600)
    Path(os.environ["FAULTY_MACHINE"], "clock").write_text("7200")
    while True:
        member.kv["tick"] = ""
        time.sleep(0.05)
