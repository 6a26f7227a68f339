"""Branches that stay open between the calls of a run, and the way by which a later call finds them."""
