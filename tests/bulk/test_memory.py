"""The memory of the commands that handle every file of a folder does not depend on the number of files."""

import gc
import json
import time
import tracemalloc
from random import Random

import pytest

from dws.cli import output
from dws.runtime import spill

#: These limits are lowered, so that a few hundred files fill every buffer.
BUFFERS = (
    "runtime.spill._RUN_ITEMS", "runtime.spill._BUFFER_BYTES", "cli.output._LINES_AT_ONCE",
    "sdk.history_calls.LIST_MAX_ENTRIES", "sdk.history_calls._PURGE_STEPS", "bulk.edits.BATCH_MAX_PAGES",
    "bulk.edits._BLOCK_EDITS", "bulk.undo.survey.LIST_MAX_ENTRIES", "bulk.undo.survey.LOCATE_MAX_NAMES",
    "bulk.review.LOCATE_MAX_NAMES", "cli.released._FOLDERS_MAX", "sdk.paging.LIST_MAX_ENTRIES",
)  # fmt: skip


def peaks_of_commands(cluster, random, hundreds, directory):
    folder, peaks = f"/{cluster.bucket()}/", {}
    for _ in range(hundreds):
        cluster.admin.put({folder + random.randbytes(450).hex("/", 90): b"x" for _ in range(100)})
    (source := directory / "source").mkdir(exist_ok=True)
    (source / "file").write_text("x")
    commands = {
        "put": ("put", str(source), "--delete", "--dry-run", "--to"),
        "rm": ("rm", "-r", "--yes"),
        "history": ("history", "--json"),
        "undo": ("undo", "--to", f"@{time.time()}", "--dry-run", "--json"),
        "purge": ("history", "--purge", "--yes", "--json"),
    }
    for name, arguments in commands.items():
        gc.collect()
        tracemalloc.start()
        try:
            cluster.command(*arguments, folder)
            peaks[name] = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    return peaks


@pytest.mark.slow
def test_commands_need_no_more_memory_for_more_files(shared_cluster, monkeypatch, seed, tmp_path):
    for buffer in BUFFERS:
        monkeypatch.setattr(f"dws.{buffer}", 100)
    monkeypatch.setattr(spill.SpilledList.__init__, "__defaults__", (100,))
    monkeypatch.setattr(spill, "_RUN_BLOCK_ITEMS", 2)
    # Concurrent batches would make the peak depend on timing, and captured output would count as memory.
    monkeypatch.setattr("dws.bulk.executor.Plan.window", 1)
    monkeypatch.setattr("click.echo", lambda *arguments, **options: None)
    # The first round imports the commands' modules.
    _, few, many = (peaks_of_commands(shared_cluster, Random(seed), it, tmp_path) for it in (1, 3, 9))
    bytes_per_file = {name: (many[name] - few[name]) // 600 for name in few}
    if max(bytes_per_file.values()) >= 300:
        # A peak includes whatever else the process allocates meanwhile. Real growth appears in every run.
        again = peaks_of_commands(shared_cluster, Random(seed), 9, tmp_path)
        bytes_per_file = {name: (min(many[name], again[name]) - few[name]) // 600 for name in few}
    assert max(bytes_per_file.values()) < 300, bytes_per_file


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("count", [0, 1, 1001])
def test_streamed_json_has_the_text_of_the_whole_document(capsys, monkeypatch, indent, count):
    monkeypatch.setattr("sys.stdout.isatty", lambda: bool(indent))
    changes = [{"name": f"/é\n{it}"} for it in range(count)]
    document = {"to": None, "left": {str(it): " " for it in range(count)}, "changes": changes, "notes": ["a"]}
    output.emit_json_object(document | {"changes": iter(changes)})
    assert capsys.readouterr().out == json.dumps(document, indent=indent) + "\n"
