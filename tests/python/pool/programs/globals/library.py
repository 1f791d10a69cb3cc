"""A module of the programs in this directory."""

SETTING = "import"


def read(_=None):
    return SETTING


def make_reader_of_both():
    return lambda _: (SETTING, read())
