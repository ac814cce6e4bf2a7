"""Whole commands on a laptop that reaches a host over HTTPS: `dws` against the AWS CLI and `mc`.

`dws` uses the tunnel, and the others use S3 on the same host. Each side has its own bucket and its own random
files, so that no upload finds its content already stored.
"""

import filecmp
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Final
from urllib.parse import urlsplit

from dws.protocol.limits import MIB
from loadgen.bench.one_host.servers import ACCESS_KEY, DWS, LOOPBACK, DwsHost, s3_environment
from loadgen.bench.peers import DriverFailed, find, output_of
from loadgen.bench.run import Run
from loadgen.bench.self_signed import self_signed
from loadgen.bench.site_files import write_random_files
from loadgen.drill.relay import Relay

_ROUND_TRIP_S: Final = 0.05
_LARGE_BYTES: Final = 200 * MIB
_SMALL_FILES: Final = 2_000
_LISTED_NAMES: Final = [f"{number:03}.jpg" for number in range(100)]
_LISTINGS: Final = 5
_TIMEOUT_S: Final = 60.0
#: mc starts with one worker for each core, which is far too few for small files and a distant host. It adds
#: GOMAXPROCS workers every 4 s. Its flag --max-workers only limits their number.
_MC_WORKERS: Final = 64


def _distant_address(line: Relay, url: str) -> str:
    _, port = line.listen((LOOPBACK, 0), (LOOPBACK, urlsplit(url).port or 0))
    return f"{LOOPBACK}:{port}"


def _environment(host: DwsHost, line: Relay, certificate: Path, home: Path) -> dict[str, str]:
    """Return the variables with which all three programs reach the host, and only through `line`."""
    with host.client(_TIMEOUT_S) as client:
        token = client.create_access_key("laptop", admin=True).token
    s3_address = _distant_address(line, host.s3_url)
    python = {name: value for name, value in host.client_variables.items() if name.startswith("PYTHON")}
    return {
        **s3_environment(host.bucket(), home),
        **python,
        "SSL_CERT_FILE": str(certificate),
        "DWS_CONFIG": "",
        "DWS_GATEWAY": f"https://{_distant_address(line, host.url)}",
        "DWS_TOKEN": token,
        "AWS_ENDPOINT_URL": f"https://{s3_address}",
        "AWS_CA_BUNDLE": str(certificate),
        "AWS_CLI_SESSION_ID_DISABLED": "true",
        "AWS_CSM_ENABLED": "false",
        "MC_HOST_bench": f"https://{ACCESS_KEY}:{host.secret_key}@{s3_address}",
        "MC_REGION": "us-east-1",
    }


def _measure_listings(run: Run, host: DwsHost, environment: Mapping[str, str]) -> None:
    commands = {"laptop-ls": [*DWS, "ls", "/listed/"]}
    if run.wants("aws-ls"):
        aws, endpoint = find("aws", "Debian package awscli"), environment["AWS_ENDPOINT_URL"]
        run.result.versions["AWS CLI"] = output_of([aws, "--version"], environment).split()[0]
        commands["aws-ls"] = [aws, "--endpoint-url", endpoint, "s3", "ls", "s3://listed/"]
    with host.client(_TIMEOUT_S) as client:
        client.create_bucket("listed")
        client.put({f"/listed/{name}": name.encode() for name in _LISTED_NAMES})
    times_s: dict[str, list[float]] = {key: [] for key in filter(run.wants, commands)}
    for turn in range(1 if run.result.small else _LISTINGS):
        for key in run.in_turn(list(times_s), turn):
            elapsed_s, listing = run.time_command(commands[key], environment)
            if [Path(row.split()[-1]).name for row in listing.splitlines()] != _LISTED_NAMES:
                raise DriverFailed(f"{key}: the listing does not have the expected files")
            times_s[key].append(elapsed_s)
    for key, samples_s in times_s.items():
        run.note(key, median(samples_s))


def _transfer_commands(side: str, bucket: str, source: Path, copy: Path) -> dict[str, Sequence[str]]:
    """Return the commands that upload `source` and download it to `copy`, by the keys of their rows."""
    if side == "laptop":
        return {
            f"{bucket}-up": [*DWS, "put", str(source), "--to", f"/{bucket}"],
            f"{bucket}-down": [*DWS, "get", "--recursive", f"/{bucket}/", "--output", str(copy)],
        }
    mc = find("mc", "conda-forge package minio-client")
    tuning = ["env", f"GOMAXPROCS={_MC_WORKERS}"] if bucket == "mc-small" else []
    command = [*tuning, mc, "cp", "--quiet", "--recursive"]
    return {
        f"{bucket}-up": [*command, f"{source}/", f"bench/{bucket}/"],
        f"{bucket}-down": [*command, f"bench/{bucket}/", f"{copy}/"],
    }


def _measure_transfers(run: Run, host: DwsHost, environment: Mapping[str, str], directory: Path) -> None:
    divisor = 20 if run.result.small else 1
    loads = {"large": (1, _LARGE_BYTES // divisor), "small": (_SMALL_FILES // divisor, run.sizes.page_bytes)}
    source, copy = directory / "source", directory / "copy"
    for turn, (load, (count, size_bytes)) in enumerate(loads.items()):
        for side in run.in_turn(("laptop", "mc"), turn):
            bucket = f"{side}-{load}"
            if not run.wants(f"{bucket}-up", f"{bucket}-down"):
                continue
            with host.client(_TIMEOUT_S) as client:
                client.create_bucket(bucket)
            names = [file.name for file in write_random_files(source, count, size_bytes)]
            commands = _transfer_commands(side, bucket, source, copy)
            times_s = {key: run.time_command(command, environment)[0] for key, command in commands.items()}
            if filecmp.cmpfiles(source, copy, names, shallow=False)[0] != names:
                raise DriverFailed(f"{bucket}: the downloaded files differ from the uploaded ones")
            for key in filter(run.wants, times_s):
                run.note(key, times_s[key])
            shutil.rmtree(directory)


def measure_laptop(run: Run, directory: Path) -> None:
    run.say(f"commands over HTTPS, with a round trip of {1000 * _ROUND_TRIP_S:.0f} ms")
    certificate = self_signed(directory / "certificate", LOOPBACK)
    with (
        DwsHost(run, directory / "host", certificate) as host,
        Relay(round_trip_s=_ROUND_TRIP_S) as line,
    ):
        environment = _environment(host, line, certificate[0], directory)
        _measure_listings(run, host, environment)
        _measure_transfers(run, host, environment, directory / "files")
