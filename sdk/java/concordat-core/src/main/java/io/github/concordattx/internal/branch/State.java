package io.github.concordattx.internal.branch;

/**
 * How far a branch has got. Only the methods of {@link Branch} whose names begin with "mark" change it.
 *
 * <pre>
 * NOT_BEGUN → BEGUN ⇄ PARKED
 *             BEGUN → PREPARED → COMPLETED
 *             BEGUN → COMPLETED
 * </pre>
 *
 * <p>The state does not say whether the branch still has its connection; see {@link Branch#isOpen}. A timeout or a
 * rollback releases the connection without changing the state, because the request still needs to know how far the
 * branch got.
 */
public enum State {
    /** No statement has been executed, so there is no database transaction. */
    NOT_BEGUN,
    /** The database transaction has begun, in this request or in an earlier call of the same hold. */
    BEGUN,
    /** A call in a hold has ended, and has left the database transaction open for the next call. */
    PARKED,
    /** The work was stored durably to await the decision. The branch has a receipt. */
    PREPARED,
    /** The branch wrote nothing, has committed in one phase, or was settled or left to the agent. */
    COMPLETED
}
