"""The cluster-wide changes that follow when hosts join and leave."""
