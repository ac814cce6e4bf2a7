"""The parts of the console that the handlers of its API use: links, downloads and deploys."""
