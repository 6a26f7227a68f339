"""The caller, which runs a function as a transaction: it commits each run or rolls it back, and retries.

``retry`` has the loop over the runs, and ``commit`` the end of each.
"""
