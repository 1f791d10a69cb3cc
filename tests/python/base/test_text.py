"""The bytes of a user's file become text in one way."""

import pytest

from coterie._base.text import decode_text
from coterie.exceptions import ConfigError


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_names_the_encoding_and_is_dropped(encoding):
    assert decode_text("\ufeffgrün".encode(encoding), "a.txt") == "grün"


def test_another_encoding_must_be_named():
    content = "5 €".encode("cp1252")
    assert decode_text(content, "a.txt", "cp1252") == "5 €"
    with pytest.raises(ConfigError, match=r"a\.txt is not UTF-8 text.*save it as UTF-8"):
        decode_text(content, "a.txt")
    with pytest.raises(ConfigError, match="encoding is 'ansi-x'"):
        decode_text(content, "a.txt", "ansi-x")
