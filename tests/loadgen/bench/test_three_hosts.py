"""The comparison of three dws hosts with three MinIO nodes."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from loadgen.bench import table
from loadgen.bench.peers import DriverFailed
from loadgen.bench.three_hosts import timed_request
from loadgen.drill.lan import Lan
from loadgen.drill.links import NotPossible


def test_refused_request_counts_as_a_failure() -> None:
    bucket = Mock(ask=Mock(side_effect=DriverFailed("503")))
    assert timed_request(bucket, "PUT", "key").error == "503"


def test_wrong_content_ends_the_measurement() -> None:
    with pytest.raises(DriverFailed, match="wrong content for key"):
        timed_request(Mock(ask=Mock(return_value=b"other")), "GET", "key")


@pytest.mark.slow
@pytest.mark.release
def test_real_clusters_give_a_figure_for_each_row(tmp_path: Path) -> None:
    if not all(map(shutil.which, ("etcd", "minio", "s5cmd"))):
        pytest.skip("needs etcd, minio and s5cmd")
    try:
        Lan().close()
    except NotPossible as error:
        pytest.skip(str(error))
    command = [sys.executable, "-m", "loadgen", "bench", "--only=three-hosts", "--small", "--rounds=1"]
    done = subprocess.run([*command, f"--data={tmp_path}", "--json=-"], stdout=subprocess.PIPE, check=False)
    result = json.loads(done.stdout)
    assert result["missing"] == []
    figures = {series["key"]: rate for series in result["series"] for rate in series["rates"]}
    assert figures.keys() == table.THREE_HOSTS.keys()
    # Both sides must really store the redundancy that the comparison assumes.
    assert figures["dws3-large-disk"] > 1.9
    assert figures["minio3-large-disk"] > 1.4
