"""Computing arrays on a cluster: `steps` divides each operation into pieces, and `plan` makes tasks of them."""
