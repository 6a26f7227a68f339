"""The caller's side: runs a function as a transaction, commits or rolls back, and retries after conflicts.

``retry`` contains the retry loop, and ``commit`` ends each individual run.
"""
