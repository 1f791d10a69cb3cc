"""One command serves several `Tasks` objects, which may have different addresses."""

import json
import re
import sys
from urllib.request import ProxyHandler, build_opener

import pytest

import coterie
from coterie.tasks import Tasks
from support.programs import run_python
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def other(tmp_path):
    """A second cluster."""
    with coterie.Member("b", listen="127.0.0.1:0", data_dir=tmp_path / "other") as member:
        yield member


@pytest.fixture
def command(shop):
    def run(*words):
        done = run_python("-m", "coterie", *words, "--url", shop.member.url, cwd=shop.directory)
        return done.stdout + done.stderr

    return run


def write_two_queues(shop, other):
    shop.write(f"""
        reports = Tasks("reports", {other.url!r})

        @tasks.task
        def ping(number):
            note("ping", number)
            pong.enqueue(number)

        @reports.task
        def pong(number):
            note("pong", number)
            if number:
                ping.enqueue(number - 1)
    """)


@pytest.mark.ci
def test_a_burst_follows_jobs_from_queue_to_queue_and_from_address_to_address(shop, other):
    write_two_queues(shop, other)
    shop.enqueue("ping", 2)
    shop.burst()
    assert shop.read().splitlines() == [f"{task} {it}" for it in (2, 1, 0) for task in ("ping", "pong")]
    assert other.kv.count("coterie/queue/shop/") == shop.member.kv.count("coterie/queue/reports/") == 0


@pytest.mark.parametrize("is_command", [True, False])
def test_a_job_reaches_the_default_address_and_not_that_of_its_own_queue(shop, other, is_command):
    write_two_queues(shop, other)
    Tasks("reports", other).task(abs, name="pong").enqueue(1)
    if is_command:
        process = shop.start("--burst", module="shop:reports")
    else:
        process = shop.launch(
            sys.executable, "-c", "import shop; shop.reports.work(burst=True, concurrency=1)"
        )
    assert process.wait(TIMEOUT) == 0, shop.read("log")
    assert [job.args for job in shop.tasks.jobs(task="ping")] == [[0]]


def test_each_process_imports_all_modules_because_each_may_register_tasks(shop):
    shop.write("")
    shop.write_module("from shop import tasks\ntasks.task(abs)", "more.py")
    shop.write_module("from shop import tasks\ntasks.task(repr)", "most.py")
    jobs = shop.enqueue("abs", -1), shop.enqueue("repr", 1)
    assert shop.start("more", "most", "--burst").wait(TIMEOUT) == 0
    assert [job.result(0) for job in jobs] == [1, "1"]


def test_each_queue_has_its_slots_and_metrics_and_the_commands_take_the_same_modules(shop, other, command):
    shop.write("tasks.task(wait_for), tasks.task(repr)")
    shop.write(f"del tasks\nreports = Tasks('reports', {other.url!r})\nreports.task(wait_for)", "reports.py")
    first = shop.enqueue("wait_for", "never")
    second = Tasks("reports", other).task(abs, name="wait_for").enqueue("never")
    dependent = shop.enqueue("repr", first)
    shop.start("reports", "--metrics=127.0.0.1:0")
    eventually(lambda: first.status() == second.status() == "running")

    url = re.search(r"serving metrics at (\S+)", shop.read("log"))[1]
    with build_opener(ProxyHandler({})).open(url, timeout=TIMEOUT) as response:
        metrics = response.read().decode()
    assert re.findall(r'coterie_tasks_running\{queue="(\w+)"\} 1', metrics) == ["shop", "reports"]
    queues = map(json.loads, command("workers", "shop", "reports", "--json").splitlines())
    assert [(it["queue"], it["workers"][0]["jobs"][0]["id"]) for it in queues] == [
        ("shop", first.id),
        ("reports", second.id),
    ]
    running = "jobs", "shop", "reports", "--status=running"
    assert re.findall(r"of (\w+) runs in try 1", command(*running)) == ["shop", "reports"]
    assert command(*running, "--task=wait_for", "--discard") == "discarded 2 jobs\n"
    eventually(lambda: first.status() == second.status() == dependent.status() == "canceled")


def test_two_objects_with_one_name_are_refused(shop, command):
    shop.write("again = Tasks('shop')")
    assert "several Tasks objects have the queue 'shop'" in command("worker", "shop", "--burst")


@pytest.mark.requires(package="django")
@pytest.mark.parametrize("settings", ["site_settings", "production"])
def test_django_is_set_up_before_a_module_that_is_named_earlier(shop, settings):
    shop.write_module("INSTALLED_APPS = ['django.contrib.contenttypes']", f"{settings}.py")
    shop.write("""
        from django.contrib.contenttypes.models import ContentType
        note("imported")
        tasks.task(lambda: ContentType.__name__, name="model")
    """)
    job = shop.enqueue("model")
    assert shop.start(settings, "--burst").wait(TIMEOUT) == 0, shop.read("log")
    assert (job.result(0), shop.read()) == ("ContentType", "imported\n" * 2)
