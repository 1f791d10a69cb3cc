"""The page of `coterie dashboard`.

`server` serves the page's files and the data from `overview`. That gets the queues from `queues` and `jobs`, and the
other contents of the store from `contents`. `page.js` draws the overview, and `queue.js` the view of a queue.
"""
