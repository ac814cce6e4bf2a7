"""Functions that read and write a catalog file of the formats 1 to 4, whose keys are hashes of page names."""
