"""Parsing of the JSON documents in S3 requests. Their callers limit their size."""

import json

from dws.web.s3.wire.errors import S3Error


def parse_object(data: bytes, code: str) -> dict[str, object]:
    """Parse a policy document, which must be a JSON object. Raises S3Error with `code`."""
    try:
        document = json.loads(data, object_pairs_hook=_without_duplicates)
    except RecursionError:
        raise S3Error(code, "the policy is nested too deeply") from None
    except ValueError as error:
        raise S3Error(code, f"the policy is not valid JSON: {error}") from None
    if not isinstance(document, dict):
        raise S3Error(code, "the policy must be a JSON object")
    return document


def _without_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    # Otherwise the last value would silently replace a restriction.
    if len(members := dict(pairs)) < len(pairs):
        raise ValueError("an object has the same key twice")
    return members
