"""The protocol reference against the code: every message with every field, every error code, every bound."""

import pytest

from dws.errors import BY_CODE
from dws.protocol import limits
from dws.protocol.limits import MIB
from tests.support.protocol_tables import PAGE, STRUCTS, defined, filled

TEXT = PAGE.read_text("utf-8")


def test_every_message_and_structure_has_one_row() -> None:
    assert sorted(name for name in defined(TEXT) if name in STRUCTS) == sorted(STRUCTS)


def test_documented_definitions_match_the_code() -> None:
    assert filled(TEXT).splitlines() == TEXT.splitlines(), "run: python tests/support/protocol_tables.py"


def test_a_wrong_definition_is_replaced() -> None:
    table = "| message | definition | meaning |\n| `resume` | {} | stays |\n"
    right = "`server` str 1…1,024, `number` int 0…65,535 = 0"
    assert filled(table.format("`server` bytes")) == table.format(right)


@pytest.mark.parametrize("code", sorted(BY_CODE))
def test_every_error_code_is_explained(code: str) -> None:
    assert f"`{code}`" in TEXT


@pytest.mark.parametrize(
    "said",
    [
        f"MAXMSGSIZE {limits.FRAME_MAX_BYTES // MIB} MiB",
        f"a frame over {limits.FRAME_MAX_BYTES // MIB} MiB",
        f"path of at most {limits.NAME_MAX_BYTES:,} bytes",
        f"one page of up to {limits.PAGE_MAX_BYTES // limits.GIB} GiB",
        f"at most {limits.BATCH_MAX_PAGES:,} pages and {limits.BATCH_MAX_BYTES // MIB} MiB",
        f"`fetched` carries at most {limits.FETCH_MAX_BYTES // MIB} MiB",
        f"for at most {limits.VERIFY_MAX_BYTES // MIB} MiB, or one page",
        f"| Web servers in one catalog | {limits.SERVERS_MAX:,} |",
        f"| App processes | {limits.APPS_MAX:,} |",
        f"epoch × 2{str(limits.COUNTER_BITS).translate(str.maketrans('0123456789', '⁰¹²³⁴⁵⁶⁷⁸⁹'))} + counter",
    ],
)
def test_documented_limits_match_the_code(said: str) -> None:
    assert said in TEXT
