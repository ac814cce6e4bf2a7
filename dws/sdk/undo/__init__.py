"""Planning and checking an undo. `dws.sdk.history_calls` carries it out."""
