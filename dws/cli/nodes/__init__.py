"""The commands that start and maintain nodes."""
