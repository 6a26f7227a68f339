"""Emulates the application's own *local transactions* with savepoints inside a branch.

Existing handlers begin, commit and roll back their own transactions, but nothing may really commit until the cluster
has decided. A request therefore uses one real transaction per database, the branch, and each local transaction becomes
a savepoint in it.

For example, a handler saves an order, and then tries to redeem a coupon but changes its mind. PostgreSQL receives:

    the application         the database
    BEGIN                   SAVEPOINT concordat_0
    INSERT INTO orders      INSERT INTO orders
    COMMIT                  RELEASE SAVEPOINT concordat_0
    BEGIN                   SAVEPOINT concordat_0
    UPDATE coupons          UPDATE coupons
    ROLLBACK                ROLLBACK TO SAVEPOINT concordat_0; RELEASE SAVEPOINT concordat_0

When the handler returns, the branch is prepared with the order but without the coupon update.

A savepoint is not quite a transaction: it has no snapshot or isolation level of its own, its SET LOCAL outlives it, and
two savepoints cannot be rolled back independently. This package either hides each difference or fails the run. Start
with ``savepoint`` for commit and rollback, and ``overlap`` for transactions that are open at the same time. See
docs/design/libraries/localtx.md.
"""
