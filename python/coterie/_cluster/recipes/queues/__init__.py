"""Queues of work for consumers in several processes. Start with `consumers_async`, which explains `get`.

An item is one key. Its value holds the consumer that has taken it, and the number of tries. A consumer announces
itself with a key that vanishes with its process. So an item is free if nobody has taken it, or if the key of its
consumer is gone.
"""
