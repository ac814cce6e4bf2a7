"""nginx in front of a gateway, configured as the documentation says."""

import re
from pathlib import Path

from loadgen.bench.peers import Nginx
from tests.support.launcher.supervised import ROOT
from tests.support.ports import free_port
from tests.web.sites.certificates import made


class Front(Nginx):
    """With HTTPS, and the locations that the documents give."""

    def __init__(self, directory: Path, gateway: str) -> None:
        directory.mkdir()
        self.certificate = made(directory) / "one.pem"
        text = (ROOT / "docs/operations/reverse-proxy.md").read_text("utf-8")
        locations, _for_s3 = re.findall(r"^    location .*?(?=^\})", text, re.M | re.S)
        port = free_port()
        self.https_url = f"https://127.0.0.1:{port}"
        https = (
            f"listen 127.0.0.1:{port} ssl; ssl_protocols TLSv1.2 TLSv1.3; "
            f"ssl_certificate {self.certificate}; ssl_certificate_key {directory / 'one.key'};"
        )
        locations = locations.replace("http://127.0.0.1:8080", gateway)
        super().__init__(directory, directory, server_config=f"{locations} {https}")
