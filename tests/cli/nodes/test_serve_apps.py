"""The settings that `dws serve app` gives to its workers."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from dws.apps import master
from dws.apps.node import AppNodeSettings
from dws.cli.nodes import serve
from dws.cli.program import program
from dws.host.agent.founding import found
from dws.host.directory import HostDirectory


def test_app_finds_its_host_through_dws_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found(directory := HostDirectory(tmp_path), "a")
    directory.balancers_file.write_text("tcp://192.0.2.1:5600\n")
    started: list[AppNodeSettings] = []
    monkeypatch.setattr(serve, "_prepare_process", lambda *_: None)
    monkeypatch.setattr(master, "run_master", lambda node, *_: started.append(node))
    variables = {"DWS_CONFIG": "", "DWS_DATA": str(tmp_path)}
    result = CliRunner().invoke(program, ["serve", "app", "shop:app", "--at", "/shop/api"], env=variables)
    assert (result.exit_code, result.stderr) == (0, "")
    [node] = started
    assert (node.keys, node.balancer, node.prefix) == (directory.keys, directory.balancers_url, "/shop/api/")


@pytest.mark.parametrize("words", ["http://127.0.0.1:3000 --at /shop --strip-prefix", "--help", ""])
def test_former_proxy_command_names_its_replacement(words: str) -> None:
    result = CliRunner().invoke(program, f"serve proxy {words}".split(), env={"DWS_CONFIG": ""})
    assert bool(result.exit_code) == (words != "--help")
    assert "`dws proxy add " in f"{result.output}{result.exception}"
