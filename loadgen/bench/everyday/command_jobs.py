"""The everyday commands: dws against a dws host, and mc or rclone against MinIO."""

import shutil
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from loadgen.bench import table
from loadgen.bench.everyday.trial import Trial, trials
from loadgen.bench.one_host.servers import DWS, DwsHost, MinIO, mc_alias, s3_environment, s5cmd_command
from loadgen.bench.peers import find, output_of
from loadgen.bench.process_usage import ended_children_cpu_s
from loadgen.bench.run import Run, Stages
from loadgen.bench.site_files import write_files

#: The command of dws and that of the peer. `{b}` is the bucket, and `{d}` the local directory.
_COMMANDS: Final = {
    "cli-put-tiny": ("dws put {d}/tiny --to /{b}/", "mc cp {d}/tiny s3/{b}/"),
    "cli-put-tree": ("dws put {d}/tree --to /{b}/tree", "mc cp -r {d}/tree/ s3/{b}/tree/"),
    "cli-ls": ("dws ls /{b}/tree", "mc ls -r s3/{b}/tree/"),
    "cli-get-tree": ("dws get -r /{b}/tree -o {d}/copy", "mc cp -r s3/{b}/tree/ {d}/copy/"),
    "cli-put-large": ("dws put {d}/large --to /{b}/", "mc cp {d}/large s3/{b}/"),
    "cli-get-large": ("dws get /{b}/large -o {d}/copy/", "mc cp s3/{b}/large {d}/copy/large"),
    "deploy": ("dws deploy {d}/tree --to /www-{b}", "rclone sync {d}/tree s3:{b}/site"),
    "redeploy": ("dws deploy {d}/tree --to /www-{b}", "rclone sync {d}/tree s3:{b}/site"),
    "s5cmd-put": ("s5cmd cp {d}/large s3://{b}/again", "s5cmd cp {d}/large s3://{b}/again"),
    "start-up": ("dws --version", "mc --version"),
}


def _run_commands(
    trial: Trial, server: DwsHost | MinIO, programs: Mapping[str, Sequence[str]], directory: Path
) -> None:
    environment = s3_environment(server.bucket(), directory)
    environment |= {"MC_HOST_s3": mc_alias(server), "MC_UPDATE": "off"}
    remote = {"TYPE": "s3", "PROVIDER": "Minio", "ENV_AUTH": "true", "ENDPOINT": server.s3_url}
    environment |= {f"RCLONE_CONFIG_S3_{name}": value for name, value in remote.items()}
    environment |= server.client_variables if isinstance(server, DwsHost) else {}
    local = directory / "files"

    def measure(job: str) -> str:
        program, *words = _COMMANDS[job][isinstance(server, MinIO)].split()
        command = [*programs[program], *(word.format(b=trial.name, d=local) for word in words)]
        with trial.job(job, ended_children_cpu_s if job == "start-up" else None):
            return output_of(command, environment)

    pages = (trial.text(2_000) * trial.random.randint(1, 9) for _ in range(trial.count(500)))
    tree = {f"{number % 20}/{trial.name}{number}.html": page for number, page in enumerate(pages)}
    large = trial.blob(trial.count(100) * 1_000_000)
    write_files(local, {"tiny": b"tiny", "large": large})
    write_files(local / "tree", tree)
    server.bucket(trial.name).ask("PUT", "")
    measure("cli-put-tiny")
    measure("cli-put-tree")
    trial.require(len(measure("cli-ls").splitlines()) == len(tree), "a listing")
    for job in ("cli-get-tree", "cli-put-large", "cli-get-large"):
        measure(job)
    for name, content in (tree | {"large": large}).items():
        trial.require((local / "copy" / name).read_bytes() == content, f"the download of {name}")
    # dws would not upload content that it already has.
    for job, count in (("deploy", len(tree)), ("redeploy", 5)):
        write_files(local / "tree", {name: tree[name] + job.encode() for name in list(tree)[:count]})
        measure(job)
    measure("s5cmd-put")
    measure("start-up")
    shutil.rmtree(local)


def _measure(side: str, run: Run, directory: Path) -> None:
    s5cmd = find("s5cmd", "conda-forge package s5cmd")
    programs: dict[str, Sequence[str]] = {"dws": DWS}
    if side == "minio":
        programs["mc"] = find("mc", "conda-forge package minio-client"), "--quiet"
        programs["rclone"] = find("rclone", "conda-forge package rclone"), "--quiet"
    data = directory / side
    with MinIO(run, data) if side == "minio" else DwsHost(run, data, is_private=True) as server:
        programs["s5cmd"] = s5cmd_command(s5cmd, server.s3_url)
        for trial in trials(run, side, server.processes):
            _run_commands(trial, server, programs, directory)


COMMAND_JOB_STAGES: Final[Stages] = tuple(
    (rows, partial(_measure, side)) for side, rows in table.EVERYDAY_ROWS["commands"].items()
)
