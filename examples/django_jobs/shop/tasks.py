from django.core.mail import send_mail
from django.db import transaction
from django.tasks import task

from shop.models import Order


@task
def send_receipt(order_id):
    # A job can run twice, so it looks whether its work is done.
    with transaction.atomic():
        order = Order.objects.select_for_update().get(pk=order_id)
        if not order.receipt:
            order.receipt = f"Thank you, {order.email}"
            order.save()
            send_mail("Your receipt", order.receipt, "shop@example.com", [order.email])
    pack.enqueue(order_id)
    return order.receipt


@task(priority=-10)
async def pack(order_id):
    await Order.objects.filter(pk=order_id).aupdate(is_packed=True)
