"""Measurement of several servers in alternating turns, so that other load affects all alike."""

from array import array
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from loadgen.bench.peers import DriverFailed, find, output_of
from loadgen.bench.run import Run

CONNECTIONS: Final = 32
_TURN_S: Final = 1
#: The time limit for a turn that sends a fixed number of requests.
_BATCH_MAX_S: Final = 60

# Arguments: the number of the first request, the number of requests (0: unlimited), and a file name prefix
# for each column. `.texts` has a column's distinct texts, and `.order` has their indexes.
_SCRIPT: Final = """\
local ffi = require("ffi")
ffi.cdef("int getpid(void); int kill(int pid, int signal);")
local SIGINT = 2
local columns, number, limit = {}, 0, math.huge

local function read(name)
  local file = assert(io.open(name, "rb"))
  local content = file:read("*a")
  file:close()
  return content
end

function init(args)
  number = tonumber(args[1])
  if args[2] ~= "0" then limit = number + tonumber(args[2]) end
  for i = 3, #args do
    local texts, order = {}, read(args[i] .. ".order")
    for text in read(args[i] .. ".texts"):gmatch("([^%z]*)%z") do texts[#texts + 1] = text end
    local indexes = ffi.new("uint32_t[?]", #order / 4)
    ffi.copy(indexes, order, #order)
    columns[#columns + 1] = {texts = texts, indexes = indexes, length = #order / 4}
  end
end

function request()
  if number >= limit then
    -- The signal wakes wrk's main thread, which would otherwise count the idle rest of the duration.
    wrk.thread:stop()
    ffi.C.kill(ffi.C.getpid(), SIGINT)
    return ""
  end
  local text = ""
  for _, column in ipairs(columns) do
    text = text .. column.texts[column.indexes[number % column.length] + 1]
  end
  number = number + 1
  return text
end
function done(summary)
  local errors = summary.errors
  local failed = errors.status + errors.connect + errors.read + errors.write + errors.timeout
  io.write(string.format("\\nRESULT %d %d %d\\n", summary.requests, summary.duration, failed))
end
"""


class Asked(NamedTuple):
    """One run of wrk. `failed` counts statuses from 400, and connections that broke or timed out."""

    requests: int
    duration_us: int
    failed: int


class Sender:
    """A wrk with one thread that loads one server. Each call continues where the previous one ended.

    Args:
        key: The row that is measured. It also names the files that are written to `directory`.
        columns: Each request joins the next text of each column, and every column starts again when it ends.
            This lets wrk build distinct requests at little cost.
    """

    def __init__(self, key: str, url: str, columns: Sequence[Sequence[str]], directory: Path) -> None:
        self.key = key
        self._url = url
        self._wrk = find("wrk", "Debian package wrk"), "-t1", "--timeout=10s", f"-s{directory}/send.lua"
        (directory / "send.lua").write_text(_SCRIPT, "utf-8")
        self._next_request = 0
        self._prefixes = [str(directory / f"{key}-{number}") for number in range(len(columns))]
        for prefix, column in zip(self._prefixes, columns, strict=True):
            indexes = {text: index for index, text in enumerate(dict.fromkeys(column))}
            Path(f"{prefix}.texts").write_bytes("".join(f"{text}\0" for text in indexes).encode("latin-1"))
            Path(f"{prefix}.order").write_bytes(array("I", map(indexes.__getitem__, column)).tobytes())

    def send(self, connections: int, count: int = 0, seconds: int = _TURN_S) -> Asked:
        """Send requests for `seconds`, or if `count` is given, until at most that many are sent."""
        seconds = _BATCH_MAX_S if count else seconds
        arguments = (str(self._next_request), str(count), *self._prefixes)
        output = output_of([*self._wrk, f"-c{connections}", f"-d{seconds}s", self._url, "--", *arguments])
        result = Asked(*map(int, output.rpartition("RESULT")[2].split()))
        if not result.requests:
            raise DriverFailed(f"{self._url} answered no request within {seconds} s")
        # Each connection had one more request in flight when the turn ended.
        self._next_request += count or result.requests + connections
        return result


def compare(run: Run, senders: Sequence[Sender]) -> None:
    """Measure each sender's row, and record its rate."""
    results: dict[str, list[Asked]] = defaultdict(list)
    with run.watched():
        for turn in run.turns:
            for sender in run.in_turn(senders, turn):
                results[sender.key].append(sender.send(CONNECTIONS))
    for key, turns in results.items():
        rate = sum(turn.requests for turn in turns) * 1e6 / sum(turn.duration_us for turn in turns)
        run.note(key, rate, sum(turn.failed for turn in turns))
