"""Runs `dws doctor` for the console.

It runs as a command of its own, so that its findings are exactly those that an operator would get on this
host, and so that its blocking probes delay no request.
"""

import asyncio
import sys
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Final

import msgspec
from msgspec import Struct

from dws.doctor.rules.findings import Finding
from dws.errors import TimedOut, Unreachable
from dws.runtime.processes import node_environment

_TIMEOUT_S: Final = 180.0


class Diagnosis(Struct):
    healthy: bool
    problems: list[Finding]
    notices: list[Finding]


class Doctor:
    def __init__(self, balancer: str, keys: Path | None) -> None:
        self._command = [sys.executable, "-P", "-m", "dws", "doctor", "--json", "--balancer", balancer]
        self._command += ["--keys", str(keys)] if keys else []
        self._run: asyncio.Task[Diagnosis] | None = None

    async def diagnose(self) -> Diagnosis:
        """Return the findings. Concurrent callers share one run. Raises DwsError."""
        if self._run is None or self._run.done():
            self._run = asyncio.create_task(self._examine())
        return await asyncio.shield(self._run)

    def stop(self) -> None:
        if self._run is not None:
            self._run.cancel()

    async def _examine(self) -> Diagnosis:
        process = await asyncio.create_subprocess_exec(
            *self._command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, env=node_environment()
        )
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                output, errors = await process.communicate()
        except TimeoutError:
            raise TimedOut(f"dws doctor did not finish within {_TIMEOUT_S:.0f} s") from None
        finally:
            if process.returncode is None:
                process.kill()
        try:
            return msgspec.json.decode(output, type=Diagnosis)
        except msgspec.DecodeError:
            reason = errors.decode(errors="replace").strip().rpartition("\n")[2]
            raise Unreachable(f"dws doctor exited with status {process.returncode}: {reason}") from None
