"""Extras and listings by folders, with a real cluster."""

import asyncio
import io
import os
from collections.abc import Callable
from pathlib import Path

import pytest

import dws
from dws.errors import BadRequest, ConfigError, OverBound
from dws.protocol.limits import MIB
from dws.sdk.inputs.sources import SizedStream
from dws.sdk.transfers import items_of
from tests.cluster.actions import Shell, rebuild_catalog
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import WITHIN_S

pytestmark = pytest.mark.slow


@pytest.fixture
def client(shared_nodes: NodeCluster) -> dws.Client:
    return shared_nodes.admin


def extras_below(client: dws.Client, prefix: str) -> dict[str, dict[str, str]]:
    return {record.name: record.extra for record in client.list(prefix)}


@pytest.mark.parametrize("size", [0, 5, 2 * MIB])
@pytest.mark.parametrize("is_sized", [False, True])
def test_extra_callback_is_evaluated_after_the_stream_is_read(
    client: dws.Client, size: int, is_sized: bool
) -> None:
    stream = io.BytesIO(bytes(size))
    source = SizedStream(stream, size) if is_sized else stream
    client.put({"/stream": source}, extras={"/stream": lambda: {"read": str(stream.tell())}})
    assert extras_below(client, "/stream") == {"/stream": {"read": str(size)}}


def test_put_with_an_invalid_extra_stores_nothing(client: dws.Client) -> None:
    with pytest.raises(OverBound, match="4,096"):
        client.put({"/no": io.BytesIO(bytes(2 * MIB))}, extras={"/no": lambda: {"a": "x" * 5000}})
    with pytest.raises(ConfigError, match="'author' is not a file"):
        client.put({"/no": b""}, extras={"author": "Ada"})
    assert client.stat(["/no"]) == [None]


def test_upload_does_not_give_old_content_the_time_of_a_later_edit(
    client: dws.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_and_edit(*arguments, **options):
        items = await items_of(*arguments, **options)
        file.write_bytes(b"new")
        return items

    (file := tmp_path / "file").write_bytes(b"old")
    os.utime(file, (5, 5))
    monkeypatch.setattr("dws.sdk.calls.items_of", read_and_edit)
    client.upload(tmp_path, "/edited/")
    [record] = client.list("/edited/")
    assert (client.get(record.name), record.modified) == (b"old", 5)


def test_listing_continues_after_the_last_returned_entry(client: dws.Client) -> None:
    client.put(dict.fromkeys(["/f/a", "/f/a/1", "/f/a/2", "/f/\uffff", "/f/😀/1"], b""))
    first = client.listing("/f/", delimiter="/", limit=2)
    second = client.listing("/f/", delimiter="/", limit=2, after=first.last)
    assert [([each.name for each in part.records], part.folders, part.more) for part in (first, second)] == [
        (["/f/a"], ["/f/a/"], True),
        (["/f/\uffff"], ["/f/😀/"], False),
    ]
    with pytest.raises(ConfigError, match="1 to 1,000"):
        client.listing(limit=0)
    with pytest.raises(BadRequest, match="UTF-8"):
        client.listing(after="\udc80")


def test_many_large_extras_survive_restore_restart_and_rebuild(
    cluster: Callable[..., NodeCluster], tmp_path: Path
) -> None:
    running = cluster(rebuild_quiet_s=2.0)
    extras = {f"/many/{number}": {"n": str(number), "ä": "x" * 4000} for number in range(600)}

    async def put_each() -> None:
        async with dws.connect_async(running.endpoint, timeout_s=WITHIN_S) as shared:
            await asyncio.gather(*(shared.put({name: b""}, extras={name: extras[name]}) for name in extras))

    asyncio.run(put_each())
    run = Shell(running)
    assert "  extra     n: 7\n" in run("stat /many/7").stdout
    run(f"backup {tmp_path}/backup")
    with running.client() as client:
        client.put(dict.fromkeys(extras, b""))
        assert not any(extras_below(client, "/many/").values())
        run(f"restore {tmp_path}/backup --overwrite")

        running.kill("balancer")
        running.start("balancer")
        assert extras_below(client, "/many/") == extras

        rebuild_catalog(running)
        running.wait_alive()
        assert extras_below(client, "/many/") == extras
