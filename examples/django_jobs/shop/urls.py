from datetime import timedelta

from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

from shop import jobs, tasks
from shop.models import Order

# Each request is a transaction. Its jobs start after the commit, and a rollback cancels them.


@require_POST
def place(request):
    order = Order.objects.create(email=request.POST["email"], cents=request.POST["cents"])
    tasks.confirm.enqueue(order.pk)
    return JsonResponse({"order": order.pk})


@require_POST
def pay(request, order_id):
    order = get_object_or_404(Order, pk=order_id)
    order.card = request.POST["card"]
    order.save(update_fields=["card"])
    # A second click on the button starts no second pipeline.
    job = jobs.check_out.options(key=order.pk, unique_for=timedelta(days=1)).enqueue(order.pk)
    return JsonResponse({"job": job.id})


def status(_request, job_id):
    return JsonResponse({"status": jobs.tasks.job(job_id).status()})


urlpatterns = [path("orders", place), path("orders/<int:order_id>/pay", pay), path("jobs/<job_id>", status)]
