import warnings

warnings.filterwarnings("ignore", "The global interpreter lock .* module 'gevent")
from gevent import monkey

monkey.patch_all()
import gevent

import coterie

order = []
with coterie.connect("memory:", timeout=20) as client:

    def work(name):
        with client.lock("job"):
            order.append(name)
            gevent.sleep(0.05)
            order.append(name)

    gevent.joinall([gevent.spawn(work, name) for name in "abc"], raise_error=True)
    watch = client.watch("k")
    gevent.spawn_later(0.05, client.kv.put, "k", "v")
    order.append(next(watch).value.decode())
print(order[0::2] == ["a", "b", "c", "v"] or order)
