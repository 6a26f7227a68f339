/**
 * Keeps a service's branches open between calls.
 *
 * <p>A service normally prepares its branch before it responds. A prepared branch accepts no more statements, so a
 * second call could not see the first call's writes. With a <em>hold</em>, the service leaves the branch open and
 * returns a <em>ticket</em> instead of a receipt. Each call that the hold serves is recorded as a <em>step</em>, and
 * the ticket is a token that names the replica and the latest step.
 *
 * <p>For example, a caller creates an order and then adds a line to it:
 *
 * <ol>
 *   <li>Replica A inserts the order, keeps the connection, and returns a ticket for step 1.
 *   <li>The second call carries that ticket, but reaches replica B. B answers "elsewhere" without running the handler,
 *       and the caller's library resends the request.
 *   <li>A sets a savepoint, inserts the line, and returns a ticket for step 2. If this response is lost and the call is
 *       repeated with the first ticket, A rolls back to the savepoint, so the line is inserted only once.
 *   <li>When the transaction function returns, the caller sends its latest ticket with {@code end=prepare}. A prepares
 *       the branch and returns the receipt.
 * </ol>
 *
 * <p>In the service, a {@code Holder} keeps one {@code Hold} per run. On the calling side, a {@code Sender} tracks the
 * {@code Tickets}. See {@code docs/design/libraries/hold.md} for the specification.
 */
package io.github.concordattx.internal.hold;
