"""A test that fails. `test_actor_setups.py` runs it with pytest's tools."""

import coterie.testing


def sell(stock, sold):
    def take():
        if stock:
            sold.append("tea")
            stock.clear()

    take()


@coterie.testing.actors(seeds=10, faults=[])
def test_the_last_item_is_sold_once(world):
    stock, sold = ["tea"], []
    world.start(sell, stock, sold)
    world.start(sell, stock, sold)
    world.run()
    assert len(sold) == 1
