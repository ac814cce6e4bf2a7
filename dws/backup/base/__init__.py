"""The types and rules that plain and encrypted backups share."""
