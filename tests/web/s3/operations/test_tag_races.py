"""A change of tags is not acknowledged if a lifecycle rule has removed the object in the meantime."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from dws.errors import Conflict
from dws.protocol.extras import with_tags
from dws.protocol.messages import ANY
from dws.tenancy.records import Bucket
from dws.web.s3.context.storage import Storage, StoredObject
from dws.web.s3.operations.tagging import delete_object_tags
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.targets import LATEST
from tests.balancer.desk import record

TAGGED = StoredObject(replace(record("/b/a", 1, b""), packed_extra=with_tags(b"", "k=v")))


def storage_that_changes_to(later: StoredObject | S3Error) -> Mock:
    storage = Mock(Storage)
    storage.require_object.side_effect = [TAGGED, later]
    storage.revise.side_effect = [Conflict("the page has changed"), 0]
    return storage


def test_removed_object_is_reported() -> None:
    storage = storage_that_changes_to(S3Error("NoSuchKey", "it has expired"))
    with pytest.raises(S3Error, match="it has expired"):
        asyncio.run(delete_object_tags(storage, Mock(version=LATEST, settings=Bucket("b"))))


def test_replaced_version_still_gets_its_tags() -> None:
    storage = storage_that_changes_to(StoredObject(record("/b/a", 2, b"")))
    asyncio.run(delete_object_tags(storage, Mock(version=LATEST, settings=Bucket("b"))))
    steps = [call.args[1][0] for call in storage.revise.call_args_list]
    assert [(step.version, step.condition) for step in steps] == [(1, 1), (1, ANY)]
