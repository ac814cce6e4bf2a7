"""Measurement of several servers in alternating turns, so that other load affects all alike."""

from array import array
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final, TypeVar

from loadgen.bench.driving import DriverFailed
from loadgen.bench.peers import Asked, Wrk
from loadgen.bench.run import Run
from loadgen.bench.traffic import Traffic

_T = TypeVar("_T")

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
"""


class Sender:
    """A sender of one traffic to one server. Each call continues where the previous one ended.

    Args:
        key: The row that is measured. It also names the files that are written to `directory`.
    """

    def __init__(self, key: str, url: str, traffic: Traffic, directory: Path) -> None:
        self.key = key
        self._url = url
        self._wrk = Wrk(directory)
        self._next_request = 0
        self._prefixes = [str(directory / f"{key}-{number}") for number in range(len(traffic.columns))]
        for prefix, column in zip(self._prefixes, traffic.columns, strict=True):
            indexes = {text: index for index, text in enumerate(dict.fromkeys(column))}
            Path(f"{prefix}.texts").write_bytes("".join(f"{text}\0" for text in indexes).encode("latin-1"))
            Path(f"{prefix}.order").write_bytes(array("I", map(indexes.__getitem__, column)).tobytes())

    def send(self, connections: int, count: int = 0, seconds: int = _TURN_S) -> Asked:
        """Send requests for `seconds`, or if `count` is given, until at most that many are sent."""
        seconds = _BATCH_MAX_S if count else seconds
        arguments = (str(self._next_request), str(count), *self._prefixes)
        result = self._wrk.run_script(self._url, _SCRIPT, seconds, connections, *arguments)
        if not result.requests:
            raise DriverFailed(f"{self._url} answered no request within {seconds} s")
        # Each connection had one more request in flight when the turn ended.
        self._next_request += count or result.requests + connections
        return result


def turn_count(run: Run) -> int:
    """Return how many turns each side gets in a round: one for each second of `--seconds`."""
    return max(1, round(run.seconds / _TURN_S))


def in_turn(run: Run, sides: Sequence[_T], turn: int = 0) -> Sequence[_T]:
    """Return the sides of a comparison in an order that is reversed with each round and each turn."""
    return sides[:: -1 if (run.round + turn) % 2 else 1]


def compare(run: Run, senders: Sequence[Sender]) -> None:
    """Measure each sender's row, and record its rate."""
    results: dict[str, list[Asked]] = defaultdict(list)
    with run.watched():
        for turn in range(turn_count(run)):
            for sender in in_turn(run, senders, turn):
                results[sender.key].append(sender.send(CONNECTIONS))
    for key, turns in results.items():
        rate = sum(turn.requests for turn in turns) * 1e6 / sum(turn.duration_us for turn in turns)
        run.note(key, rate, sum(turn.status + turn.failed for turn in turns))
