from django.test import TransactionTestCase
from shop.models import Order, Product

from coterie.testing import actors


class Sales(TransactionTestCase):
    def setUp(self):
        Product.objects.create(stock=1)

    @actors(seeds=5, faults=[])
    def test_the_last_item_is_sold_once(self, world):
        customers = [world.start(self.client_class().post, "/right") for _ in range(2)]
        world.run()
        assert sorted(customer.result.status_code for customer in customers) == [200, 409]
        assert Order.objects.count() == 1
