from functools import partial

from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop import tasks
from shop.models import Order


@require_POST
@transaction.atomic
def order(request):
    order = Order.objects.create(email=request.POST["email"])
    # A worker could otherwise look for the order before it is committed.
    transaction.on_commit(partial(tasks.send_receipt.enqueue, order.pk))
    return JsonResponse({"order": order.pk})


urlpatterns = [path("orders", order)]
