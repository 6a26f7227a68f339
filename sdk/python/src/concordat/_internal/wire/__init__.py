"""What travels between processes: names, signed headers, failures, and the errors that stand for them.

``signing`` signs and verifies the two headers.
"""
