"""The player, which animates a run in a browser.

::

    timeline ──► reading ──► recording ──► player ──► player.js
                    ▲        (events)         ▲
                narrators                    live: runs the simulation again after each click
"""
