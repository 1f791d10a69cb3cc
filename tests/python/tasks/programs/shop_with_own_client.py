import os
import time

from coterie.tasks import Tasks, current_job

tasks = Tasks("shop", tries=1)


@tasks.task
def work():
    open("started", "w").close()
    while not os.path.exists("go"):
        time.sleep(0.01)
    tasks.client.kv["job"] = "has written"
    return current_job().try_number
