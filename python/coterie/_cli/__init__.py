"""The commands of `coterie`: their options and their output. Only `coterie.__main__` imports them."""
