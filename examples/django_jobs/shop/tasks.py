from django.core.mail import send_mail
from django.tasks import task

from shop.models import Order


@task
def confirm(order_id):
    order = Order.objects.get(pk=order_id)
    send_mail("Your order", f"We have received order {order.pk}.", None, [order.email])
