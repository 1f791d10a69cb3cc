"""`connect` and `Client`. A `Client` combines a backend, the keys and locks of `client`, and the recipes."""
