import multiprocessing
import sys

from forking import name, settings

import coterie


class Shelf:
    def __init__(self):
        self.books = []

    def add(self, book):
        self.books.append(book)


def task(number, client, kv, jobs, shelf, prices, visits):
    with client.lock(prices["name"]), jobs.get(timeout=60) as job:
        kv[f"{prices['name']}/{number}"] = job.value
    shelf.add(number)
    visits.add()
    return prices["tea"]


if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[5])
    with coterie.connect(**settings) as client:
        jobs, shelf, prices = client.queue(name), client.object(name + "s", Shelf), client.object(name, dict)
        shared = client, client.kv, jobs, shelf, prices, client.counter(name)
        with coterie.Pool(2, context=context) if sys.argv[4] == "coterie" else context.Pool(2) as pool:
            for price in range(3):
                prices.update(name=name, tea=price)
                for _ in range(4):
                    jobs.put("job")
                assert pool.starmap(task, [(4 * price + each, *shared) for each in range(4)]) == [price] * 4
        print(
            client.kv.count(name + "/"),
            jobs.qsize(),
            len(client.object(name + "s", Shelf).books),
            client.counter(name),
        )
