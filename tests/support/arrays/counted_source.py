"""A source of arrays that notes what is read from it."""


class Counted:
    """Holds a NumPy array, and lists the number of elements of each read."""

    def __init__(self, elements):
        self._elements = elements
        self.shape = elements.shape
        self.dtype = elements.dtype
        self.reads = []

    def __getitem__(self, part):
        block = self._elements[part]
        self.reads.append(block.size)
        return block
