"""Changes of many pages: one executor, and a planner for each operation. Start with executor.py."""
