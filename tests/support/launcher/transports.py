"""Runs a test's commands directly, and again through the tunnel.

Mark the test with `both_transports`. It then needs `shared_cluster`, or a cluster that was launched with the
`uses_tunnel` fixture. Each transport gets its own cluster, so a test can use the same names twice.
"""

import pytest

#: Commands that act on a host itself, or need its key file. Tests run them there with either transport.
HOST_COMMANDS = {"backup-key", "keys", "token"}


def _parametrized(*tunnel_marks: pytest.MarkDecorator) -> pytest.MarkDecorator:
    # pytest caches a fixture without a parameter under None, so unmarked tests share the direct cluster.
    cases = [pytest.param(None, id="direct"), pytest.param(True, id="tunnel", marks=tunnel_marks)]
    return pytest.mark.parametrize("uses_tunnel", cases, indirect=True)


both_transports = _parametrized()
both_transports_in_release = _parametrized(pytest.mark.release)
