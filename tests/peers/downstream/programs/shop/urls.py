from django.http import JsonResponse
from django.urls import path

from shop.models import Product


def list_prices(_request):
    return JsonResponse(dict(Product.objects.values_list("name", "price")))


urlpatterns = [path("prices", list_prices)]
