"""Removes from the image the plugins of Apprise that dws never loads."""

import pkgutil
import shutil
import sys
from pathlib import Path

import apprise.plugins

from dws.doctor.alerts.rendering import SERVICES

for service in SERVICES.values():
    pkgutil.resolve_name(f"apprise.plugins.{service.plugin}")

folder = Path(apprise.plugins.__file__).parent
for path in [*folder.glob("[!_]*"), *folder.glob("__pycache__/[!_]*")]:
    if f"apprise.plugins.{path.name.partition('.')[0]}" in sys.modules:
        continue
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
