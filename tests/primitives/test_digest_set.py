"""DigestSet behaves like a set of hashes."""

from dws.primitives.digest_set import DigestSet
from dws.protocol.names import page_key


def test_digest_set_contains_exactly_the_added_keys() -> None:
    keys = [page_key(str(number)) for number in range(4000)]
    some = DigestSet(keys[:2000])
    assert [key in some for key in keys] == [True] * 2000 + [False] * 2000
    assert [some.add(key) for key in keys] == [False] * 2000 + [True] * 2000
