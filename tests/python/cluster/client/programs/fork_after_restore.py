import logging
import tempfile
import time

from forking import fails, in_child, name, settings

import coterie
from coterie._base.ports import free_ports
from coterie.balance import RoundRobin

logging.disable()
listen, secret = f"127.0.0.1:{free_ports(1)[0]}", settings["secret"]
with tempfile.TemporaryDirectory() as directory:
    with coterie.Member("a", listen=listen, data_dir=directory + "/lost", secret=secret) as member:
        client = coterie.connect(member.url, secret=secret, timeout=60)
        for number in range(100):
            client.kv["key"] = str(number)
        member.service(name).register("old:1")
        balancer = RoundRobin(service := client.service(name))
    with coterie.Member("a", listen=listen, data_dir=directory + "/new", secret=secret) as member:
        member.service(name).register("new:1")
        while not fails(lambda: list(service)):
            time.sleep(0.01)

        def child():
            while balancer.pick() != "new:1":
                time.sleep(0.01)
            print("follows", flush=True)

        in_child(child)
