"""Ways to run `dws`. A command sees only the settings that the test gives it, not the developer's own."""

import os
import subprocess
import sys
from collections.abc import Mapping

from click.testing import CliRunner, Result

from dws.cli.program import program
from dws.runtime.processes import node_environment
from dws.runtime.variables import is_setting


def run_dws(*arguments: object, env: Mapping = {}, input: str | bytes | None = None, check=True) -> Result:
    """Run a command in this process, which saves the start of an interpreter. This is not thread-safe."""
    variables = dict.fromkeys(filter(is_setting, os.environ)) | {"DWS_CONFIG": ""} | dict(env)
    result = CliRunner().invoke(program, list(map(str, arguments)), input, variables, catch_exceptions=False)
    assert not (check and result.exit_code), result.output
    return result


def process_environment(env: Mapping) -> dict[str, str]:
    """Return a child process's environment. A variable whose value in `env` is None is unset."""
    return {name: value for name, value in {**node_environment(), **env}.items() if value is not None}


def spawn_dws(
    *arguments: object, env: Mapping = {}, launcher=(sys.executable,), **options
) -> subprocess.Popen:
    """Start a command as a process. `launcher` ends with a Python interpreter, and `options` go to Popen."""
    defaults = {
        "stdin": subprocess.DEVNULL,
        "stdout": subprocess.PIPE,
        "stderr": subprocess.PIPE,
        "text": True,
    }
    command = [*launcher, "-P", "-m", "dws", *arguments]
    return subprocess.Popen(list(map(str, command)), env=process_environment(env), **defaults | options)


def finish(process: subprocess.Popen, check=True) -> subprocess.CompletedProcess:
    """Wait for a process, and return its exit code and output."""
    with process:
        try:
            stdout, stderr = process.communicate()
        finally:
            process.kill()
    assert not (check and process.returncode), f"{stdout}{stderr}"
    return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)
