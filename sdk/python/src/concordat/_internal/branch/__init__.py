"""Runs one database's part of a distributed transaction, called a *branch*, on the application's own connection.

A service must promise that its work can commit before it knows whether the other services will succeed. It therefore
ends its database transaction with a prepare instead of a commit. A prepared transaction is durable and keeps its locks,
and another connection can commit it or roll it back later.

For example, a handler debits an account in PostgreSQL:

1. On first use, the branch takes a connection from the pool, sends BEGIN, and calls the stored routine begin_branch
   with the run's id and timeouts.
2. The handler's UPDATE runs on that connection.
3. The handler returns. The branch writes a marker row, which later proves whether it committed, and sends PREPARE
   TRANSACTION. The name of the prepared transaction goes to the caller as a *receipt*.
4. The connection returns to the pool. Once the cluster has decided, the database's agent sends COMMIT PREPARED or
   ROLLBACK PREPARED. A caller does this itself for its own branches.

If the handler fails, the branch is rolled back at step 3. A branch that only read normally ends there without a
receipt.

``branch`` and ``prepare`` implement this life cycle, and ``postgres`` and ``mysql`` supply the SQL. This package knows
nothing about requests. See docs/design/libraries/branch.md.
"""
