"""The parts of the console that the handlers of its API use: links, deploys and `dws doctor`."""
