"""A balancer that works for a long time before it announces its endpoint, as in a migration."""

import pytest
import requests

from tests.support.launcher.supervised import ROOT
from tests.support.waiting import WITHIN_S, until

#: As sitecustomize.py, this delays the balancer until the file is deleted.
DELAY = """
import os, sys, time
while sys.orig_argv[4:6] == ["serve", "balancer"] and os.path.exists(__file__):
    print("migrating the catalog", file=sys.stderr, flush=True)
    time.sleep(0.5)
"""


@pytest.mark.slow
def test_host_serves_its_sites_and_shows_the_progress_of_a_slow_balancer(hosts, tmp_path):
    host = hosts.new().start()
    (site := tmp_path / "site").mkdir()
    (site / "index.html").write_text("home")
    host.command("deploy", site, "--to", "/www", "--domain", "www.test")
    host.stop()
    (delay := tmp_path / "sitecustomize.py").write_text(DELAY)
    host.variables["PYTHONPATH"] = f"{ROOT}:{tmp_path}"
    host.start(wait=False).wait_for_log("balancer | migrating the catalog")
    until((host.directory.gateway / "node.json").exists, "the gateway")
    headers = {"host": "www.test"}
    until(lambda: requests.get(host.url, headers=headers, timeout=WITHIN_S).text == "home", "the site")
    until(lambda: "migrating the" in host.command("host", "ready", check=False).stderr, "the progress")
    delay.unlink()
    host.wait_for_log("\nup: ")
    assert "restarting" not in host.log
