from datetime import timedelta

from django.core.mail import send_mail
from django.db.models import Sum
from django.utils import timezone

from coterie.tasks import Fail, Tasks
from shop import payments
from shop.models import Invoice, Order

# These tries outlast a restart of the database.
tasks = Tasks("shop", wait_for_commit=True, tries=8)

# The order pipeline. A job can run twice, so `charge` and `invoice` change nothing the second time.


@tasks.task
def check_out(order_id):
    # The view gives this job a key, so a duplicate repeats none of the three steps.
    payment = charge.enqueue(order_id)
    return email.enqueue(order_id, invoice.enqueue(order_id, payment))


@tasks.task(rate=100, per=60)
def charge(order_id):
    order = Order.objects.get(pk=order_id)
    try:
        return payments.charge(order.card, order.cents, idempotency_key=order.pk)
    except payments.DeclinedError as error:
        raise Fail("declined") from error


@charge.on_failure
def decline(failure):
    order = Order.objects.get(pk=failure.args[0])
    order.is_declined = True
    order.save(update_fields=["is_declined"])
    send_mail("Your payment has failed", f"We could not charge order {order.pk}.", None, [order.email])


@tasks.task
def invoice(order_id, payment):
    fields = {"payment": payment, "day": timezone.localdate()}
    return Invoice.objects.get_or_create(order_id=order_id, defaults=fields)[0].pk


@tasks.task
def email(order_id, invoice_id):
    order = Order.objects.get(pk=order_id)
    send_mail("Your invoice", f"Invoice {invoice_id} is paid.", None, [order.email])


# The nightly report


@tasks.task(cron="30 2 * * *")
def nightly(day=None):
    day = day or timezone.localdate() - timedelta(days=1)
    customers = Order.objects.filter(invoice__day=day).values_list("email", flat=True).distinct()
    return merge.enqueue(day, report.enqueue_many((customer, day) for customer in customers))


@tasks.task
def report(customer, day):
    return Order.objects.filter(email=customer, invoice__day=day).aggregate(total=Sum("cents"))["total"]


@tasks.task
def merge(day, totals):
    text = f"{len(totals)} customers paid {sum(totals)} cents."
    send_mail(f"Sales of {day}", text, None, ["sales@example.com"])
    return text
