"""The client for the Concordat cluster. It finds a usable node, and resends each request until it gets a response."""
