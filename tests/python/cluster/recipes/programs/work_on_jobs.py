import sys
import uuid

import coterie

with coterie.connect(sys.argv[1], secret=bytes.fromhex(sys.argv[2]), timeout=20) as client:
    jobs, done = client.queue("jobs", tries=1000, ttl=2), client.object("done", dict)
    hits = client.counter("hits")
    client.service("workers", ttl=2).register(uuid.uuid4().hex)
    while True:
        try:
            with jobs.get() as job:
                done.setdefault(job.value, True)
                print(hits.add(), flush=True)
        except (coterie.UnavailableError, coterie.UnknownOutcomeError, coterie.LockLostError):
            pass
