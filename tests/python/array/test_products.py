"""Products of matrices and vectors."""

import numpy as np

import coterie.array as da


def test_a_complex_product_is_summed_in_pieces():
    z = da.ones((1_000_000, 4), dtype="c16") * (1 + 2j)
    products = da.einsum("ij,ik->jk", z, z.conj())
    assert "whole arrays" not in products.explain()
    np.testing.assert_array_equal(products.compute(), np.full((4, 4), 5e6 + 0j), strict=True)
