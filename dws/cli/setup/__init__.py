"""The `dws setup` command, which installs dws on this host as a systemd service."""
