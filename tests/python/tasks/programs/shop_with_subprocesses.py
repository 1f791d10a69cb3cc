import multiprocessing
import pathlib
import subprocess
import sys
import threading
import time

from coterie.tasks import Tasks

tasks = Tasks("shop", tries=1)


@tasks.task
def wait_for(name):
    pathlib.Path("started").touch()
    while not pathlib.Path(name).exists():
        time.sleep(0.01)
    return name


@tasks.task
def supervise():
    context = multiprocessing.get_context("fork")
    child = context.Process(target=time.sleep, args=[600])
    child.start()
    child.terminate()
    child.join()
    return child.exitcode, subprocess.call("touch started; until [ -e go ]; do sleep 0.01; done", shell=True)


@tasks.task(tries=2)
def wait_with_two_tries(name):
    return wait_for(name)


@tasks.task
def delegate(name):
    return wait_for.enqueue(name).id


@tasks.task
def leave_behind(seconds):
    threading.Thread(target=time.sleep, args=[600], daemon=False).start()
    # The program's own parent exits at once.
    program = "import subprocess, sys; print(subprocess.Popen([sys.executable, '-Sc', 'import time; time.sleep(600)']).pid)"
    with open("pid", "w") as file:
        subprocess.run([sys.executable, "-Sc", program], stdout=file, check=False)
    print("printed")
    pathlib.Path("started").touch()
    time.sleep(seconds)
