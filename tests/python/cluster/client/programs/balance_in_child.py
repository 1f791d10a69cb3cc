import time

import pytest
from forking import in_child, name, settings

import coterie
from coterie.balance import Hashed, Healthy, Proxy, RoundRobin
from coterie.ring import Maglev

client = coterie.connect(**settings)
service = client.service(name)
service.register("127.0.0.1:1")
layered, hashed, proxied = Healthy(RoundRobin(service)), Hashed(Maglev(service)), RoundRobin(service)
ring = Maglev(service)
local = coterie.connect("memory:").service(name)
local.register("127.0.0.1:3")
stranded, fixed = RoundRobin(local), RoundRobin(list(local))
stranded_layer = Healthy(RoundRobin(local))


def child():
    with client.service(name) as own, Proxy("127.0.0.1:0", proxied):
        own.delete()
        own.register("127.0.0.1:2")
        while {layered.pick(), layered.pick(), hashed.pick(1), ring.get(1), *proxied.backends} != {
            "127.0.0.1:2"
        }:
            time.sleep(0.01)
    for balancer in stranded, stranded, stranded_layer:
        with pytest.raises(coterie.StoppedError, match="cannot follow the service"):
            balancer.pick()
    print(fixed.pick(), flush=True)


in_child(lambda: in_child(child))
