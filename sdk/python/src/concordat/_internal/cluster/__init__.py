"""The client of the cluster: it finds a node, and repeats a call until it has an answer."""
