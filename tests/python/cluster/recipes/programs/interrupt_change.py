import os
import signal

import coterie


class Job:
    def __init__(self):
        self.begun = self.ended = 0

    def run(self):
        self.begun += 1
        os.kill(os.getpid(), signal.SIGINT)
        for _ in range(1000):
            pass
        self.ended += 1


with coterie.connect("memory:") as client:
    job = client.object("job", Job)
    for _ in range(3):
        try:
            job.run()
            for _ in range(1000):
                pass
        except KeyboardInterrupt:
            print(job.begun, job.ended)
