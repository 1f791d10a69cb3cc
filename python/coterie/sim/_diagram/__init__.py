"""Space-time diagrams of a simulation's trace, as SVG and as text for a terminal. `Diagram` is their public class.

::

    timeline ──► story.py: the processes' uptimes and roles, messages, faults
               └──► choice.py: the most informative events, and a count of the others
                      ├──► drawing.py: SVG
                      └──► terminal.py: text
"""
