"""Files and directories that survive a crash or a full disk."""
