from django.db import transaction
from django.http import HttpResponse
from django.tasks import task
from django.urls import path

from shop.models import Order, Product


@task
def confirm(order):
    assert Order.objects.filter(pk=order).exists(), "the order is missing"


def sell(products):
    product = products.get()
    if not product.stock:
        return None
    product.stock -= 1
    product.save()
    return Order.objects.create(product=product)


def unlocked(_request):
    return HttpResponse(status=200 if sell(Product.objects) else 409)


@transaction.atomic
def early(_request):
    confirm.enqueue(sell(Product.objects.select_for_update()).pk)
    return HttpResponse()


@transaction.atomic
def right(_request):
    if order := sell(Product.objects.select_for_update()):
        transaction.on_commit(lambda: confirm.enqueue(order.pk))
    return HttpResponse(status=200 if order else 409)


urlpatterns = [path(view.__name__, view) for view in (unlocked, early, right)]
