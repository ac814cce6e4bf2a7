"""The temporary files of slow transfers."""

import asyncio
import tempfile
from threading import Event

from dws.web.base.transfers.resources import Scratch, ScratchFile


def test_file_that_is_still_being_written_at_a_shutdown_is_closed_afterwards(tmp_path, monkeypatch):
    may_create = Event()

    async def close_during_a_write():
        file = ScratchFile(scratch := Scratch(tmp_path), "")
        writing = asyncio.create_task(file.append([b"data"]))
        await asyncio.sleep(0)
        scratch.close()
        file.close()
        may_create.set()
        await writing
        scratch.thread.shutdown()

    with tempfile.TemporaryFile(dir=tmp_path) as created:
        monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: may_create.wait(120) and created)
        asyncio.run(close_during_a_write())
        assert created.closed
