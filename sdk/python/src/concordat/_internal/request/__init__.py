"""Manages one request: whether it joins a run, its branches, calls and callbacks, and whether it may commit."""
