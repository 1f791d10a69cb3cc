import pytest
from django.core import mail
from django.tasks import default_task_backend
from django.utils import timezone
from shop import jobs
from shop.models import Invoice, Order

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("coterie_tasks")]


def buy(client, card, email="customer@example.com", clicks=1):
    order = client.post("/orders", {"email": email, "cents": 250}).json()["order"]
    default_task_backend.drain()
    for _ in range(clicks):
        job = client.post(f"/orders/{order}/pay", {"card": card}).json()["job"]
        jobs.tasks.drain()
    return client.get(f"/jobs/{job}").json()["status"]


def subjects():
    return [message.subject for message in mail.outbox]


def test_an_order_is_charged_invoiced_and_mailed_once(client):
    assert buy(client, "valid", clicks=2) == "done"
    assert Invoice.objects.get().payment == f"payment-{Order.objects.get().pk}"
    assert subjects() == ["Your order", "Your invoice"]


def test_a_declined_card_is_tried_once_and_gets_no_invoice(client):
    assert buy(client, "expired") == "failed"
    assert [job.tries for job in jobs.tasks.jobs(task=jobs.charge)] == [1]
    assert Order.objects.get().is_declined
    assert subjects() == ["Your order", "Your payment has failed"]


def test_the_report_joins_the_totals_of_all_customers(client):
    for name in ("a", "b", "a"):
        buy(client, "valid", f"{name}@example.com")
    job = jobs.nightly.enqueue(timezone.localdate())
    jobs.tasks.drain()
    assert job.result() == mail.outbox[-1].body == "2 customers paid 750 cents."
