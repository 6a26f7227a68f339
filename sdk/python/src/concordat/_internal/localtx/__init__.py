"""The application's own transactions, which keep their meaning although they are savepoints of a branch.

``savepoint`` has their commit and rollback, and ``overlap`` decides whose turn it is.
"""
