"""The formats exchanged between processes: names, signed headers, and failures with their exception classes.

Start with ``signing``, which signs and verifies the request and response headers.
"""
