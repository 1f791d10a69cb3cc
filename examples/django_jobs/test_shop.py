import pytest
from django.core import mail
from django.tasks import default_task_backend
from shop.models import Order


@pytest.mark.django_db
@pytest.mark.usefixtures("coterie_tasks")
def test_an_order_gets_its_receipt_and_is_packed(client, django_capture_on_commit_callbacks):
    with django_capture_on_commit_callbacks(execute=True):
        client.post("/orders", {"email": "customer@example.com"})
    assert not mail.outbox

    default_task_backend.drain()

    assert [message.to for message in mail.outbox] == [["customer@example.com"]]
    assert Order.objects.get().is_packed
