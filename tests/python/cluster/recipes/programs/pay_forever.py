"""Pay random amounts until killed. The test puts its class `Bank` in front of this program."""

import contextlib
import random
import sys

import coterie

with coterie.connect(sys.argv[1], secret=bytes.fromhex(sys.argv[2]), timeout=20) as client:
    bank = client.object("bank", Bank)  # noqa: F821
    print("ready", flush=True)
    while True:
        payer, payee = random.sample(["ann", "bob", "eve"], 2)
        with contextlib.suppress(ValueError):
            bank.pay(payer, payee, random.randint(1, 50))
