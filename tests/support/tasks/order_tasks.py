"""The tasks of `killed_graphs`. An order has ten jobs, some of which note their runs in the file `runs`."""

from coterie.tasks import Fail, Tasks, current_job

tasks = Tasks("orders", ttl=3, tries=100, retry_delays=[0], result_ttl=3600)


def note(what, order):
    with open("runs", "a") as file:  # noqa: PTH123 - a single write, which appends
        file.write(f"{what} {order} {current_job().id}\n")


@tasks.task
def split(order):
    """Return a join of four children, one of which is a loop of three steps."""
    parts = [*part.enqueue_many((order, number) for number in range(3)), count.enqueue(order, 2)]
    if order % 7 == 0 and current_job().try_number == 1:
        raise ConnectionError
    return join.enqueue(order, parts)


@tasks.task
def part(order, number):
    note(f"part{number}", order)
    return order * number


@tasks.task
def count(order, left):
    return count.enqueue(order, left - 1) if left else 1


@tasks.task
def join(order, parts):
    if order % 10 == 0:
        raise Fail(order)
    return sum(parts)


@tasks.task
def ship(order, total):
    note("ship", order)
    return total


@tasks.task
def close(order, total):
    return order, total


@ship.on_failure
def refund(failure):
    note("refund", failure.args[0])
