"""The everyday jobs: the CPU time that a dws host and its peers need for the same requests and commands."""
