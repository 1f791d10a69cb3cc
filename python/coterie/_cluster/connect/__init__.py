"""`connect` and `Client`, which joins a backend, the keys and locks of `client`, and the recipes."""
