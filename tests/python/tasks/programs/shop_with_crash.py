import os
import pathlib

from shop_notes import note, wait_for

from coterie.tasks import Tasks, current_job

tasks = Tasks("shop", retry_delays=[0])


@tasks.task(tries=2)
def steady(number):
    note(number)
    wait_for("crashed")
    return current_job().try_number


@tasks.task(tries=2)
def crash():
    wait_for("go")
    if os.path.exists("went"):
        pathlib.Path("crashed").touch()
    pathlib.Path("went").touch()
    os._exit(3)
