"""One leader among the workers of a web server: only the leader runs the periodic job.

gunicorn --workers 4 --chdir examples web_leader:app    # each worker imports this module, and takes part
python examples/web_leader.py 8000                      # a single worker, without gunicorn

Threads do not survive a fork, so each worker must start its own. With `gunicorn --preload`, start it in the
`post_fork` hook. On macOS, use a `file://` address instead of `shm://`.
"""

import os
import sys
import threading
import time
from wsgiref.simple_server import make_server

import coterie

leads = threading.Event()


def run_job():
    """What only one worker may do, such as sending mails that are due."""


def take_part():
    """Run the job whenever this worker is the leader. When a worker ends, another one is elected."""
    with coterie.connect("shm://my-site") as client:  # all processes of this machine that use this name
        election = client.election("periodic-job")
        while True:
            election.campaign(str(os.getpid()))  # waits until no other worker is the leader
            leads.set()
            while not election.lost.is_set():
                run_job()
                time.sleep(0.1)
            leads.clear()


def app(_environment, start_response):
    """Answer each request with the worker's process id, and whether the worker is the leader."""
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [f"worker {os.getpid()}, {'the leader' if leads.is_set() else 'not the leader'}\n".encode()]


threading.Thread(target=take_part, daemon=True).start()

if __name__ == "__main__":
    with make_server("127.0.0.1", int(sys.argv[1]), app) as server:
        print(f"http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
