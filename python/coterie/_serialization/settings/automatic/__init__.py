"""Finds the program's settings automatically. This package is closed: it never again changes which value a worker gets.

It may only gain a warning or lose a cost. No comparison of two imports can tell a setting from a process's own state,
so each new rule breaks other programs. Named settings are the supported way, and import nothing from here.
"""
