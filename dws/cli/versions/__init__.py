"""The commands that show, restore and purge earlier versions."""
