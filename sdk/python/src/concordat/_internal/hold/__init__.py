"""Keeps a service's branches open between calls, so that a later call can see the writes of an earlier one.

A service normally prepares its branches before it responds, and a prepared branch accepts no more statements. If the
caller asks for a *hold*, the service leaves its branches open and returns a *ticket* instead of a receipt. The ticket
identifies the *holder* (the process with the open connections) and the *step* (one execution of a call there).

For example, a caller creates an order and then adds a line to it:

1. POST /orders reaches replica A, which begins a branch, runs the handler, and returns a ticket for step 1.
2. POST /orders/7/lines carries that ticket, but the load balancer picks replica B. B responds with status 421 without
   running the handler, and the caller's library resends the request until it reaches A.
3. A sets a savepoint, runs the handler on the same connection, and returns a ticket for step 2. If that response is
   lost and the call is repeated with the first ticket, A rolls back step 2 first, so the line is added only once.
4. The caller's function returns. Its library sends an OPTIONS request with the latest ticket, and A prepares the branch
   and responds with the receipt.

``hold`` and ``holder`` implement the service's side, and ``exchange`` and ``remote_hold`` the sender's side. See
docs/design/libraries/hold.md.
"""
