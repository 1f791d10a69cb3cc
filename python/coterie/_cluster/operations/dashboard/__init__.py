"""The page of `coterie dashboard`: `server` serves `page.*` and an `overview`, which has the store's `contents`."""
