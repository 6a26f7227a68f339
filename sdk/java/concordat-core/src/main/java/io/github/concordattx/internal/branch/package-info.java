/**
 * Manages a branch: the part of a distributed transaction that runs in one database.
 *
 * <p>A service must promise that its work can commit before it knows whether the other services have succeeded. An
 * ordinary transaction cannot keep that promise, because it is lost with its connection. A branch therefore ends with a
 * <em>prepare</em>, which stores the work durably and keeps its locks until the cluster decides.
 *
 * <p>For example, a handler debits an account in PostgreSQL:
 *
 * <ol>
 *   <li>{@code Branch} takes a connection from the pool. Before the first statement, it begins a transaction and calls
 *       the {@code begin_branch} routine with the run's name and timeouts.
 *   <li>The handler executes its UPDATE and returns.
 *   <li>{@code Prepare} writes a marker row, which will later prove that the branch committed, and sends PREPARE
 *       TRANSACTION. The connection returns to the pool.
 *   <li>The service sends the branch's receipt to the caller, which submits it to the cluster. Once the cluster has
 *       decided to commit, the database's agent sends COMMIT PREPARED.
 * </ol>
 *
 * <p>A caller settles its own branches instead of waiting for the agent, and a read-only branch usually ends without a
 * prepare. This package knows nothing about handlers or calls, and keeps all database-specific SQL in {@code Dialect}
 * and its subclasses. See {@code docs/design/libraries/branch.md} for the specification.
 */
package io.github.concordattx.internal.branch;
