package io.github.concordattx.internal.request;

import io.github.concordattx.internal.hold.Exchange;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Target;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * A serializable run may commit only if all its reads belong to branches that have a receipt (L17). But a service rolls
 * back the branches of a failed call, and its caller may still act on the answer, as in "GET gives 404, so POST".
 *
 * <p>So a service confirms the level only in a response whose reads will all be validated. A request that gets a
 * response without that confirmation can no longer succeed, and confirms nothing itself. The same rule catches a
 * gateway's own answer, and a library that does not know the level.
 */
final class Confirmation {
    private final RunState run;
    private final AtomicBoolean withheld = new AtomicBoolean();

    Confirmation(RunState run) {
        this.run = run;
    }

    /** Returns whether the run is serializable, and all reads of the request's calls will be validated. */
    boolean coversCalls() {
        return run.terms.serializable() && !withheld.get();
    }

    /** Notes that the request has dropped receipts or tickets of its calls, which ends their reads. */
    void withhold() {
        withheld.set(true);
    }

    /** Applies the rule to a response that reports no failure of the run. */
    void check(Target target, Exchange.Answer<?> answer) {
        if (!run.terms.serializable()) {
            return;
        }

        ResponseHeader header = answer.header();
        int status = answer.response().status();
        boolean isSigned = !header.equals(ResponseHeader.MISSING);

        // Without a response, there is no answer to act on.
        boolean isNoResponse = target.gaveNoResponse(status, header);

        // If a gateway has changed the status, the receipts or tickets that the service has counted on are ignored.
        boolean hasWrites = !header.value().equals(ResponseHeader.NONE)
                || (!header.tickets().isEmpty() && !header.readOnly());
        boolean ignoresWork = status >= 400 && hasWrites;

        if (!isNoResponse && (!header.serializable() || ignoresWork)) {
            forbidSuccess("the response does not confirm that the service's reads will be validated (" + answer.source()
                    + "). " + advice(isSigned));
        }
    }

    private String advice(boolean isSigned) {
        if (!isSigned) {
            return "A gateway, a router or a service without the library has answered. Let the call's error end the"
                    + " transaction; after a redirect, call the final URL; or wrap the call in Concordat.outside if its"
                    + " work may commit alone";
        }
        if (run.holding == Holding.NOT_ASKED) {
            return "Let the call's error end the transaction, or set the option hold on the caller's transaction (in"
                    + " Java, hold(true) or @ConcordatTransaction(hold = true)), with which a service keeps the reads of"
                    + " a failed call";
        }
        return "Let the call's error end the transaction. A service cannot keep the reads of a failed call if it has"
                + " max holds 0, if the call is a call-back, or if its own calls have written";
    }

    /** Follows a failed call whose receipts or tickets are dropped. */
    void droppedWork() {
        if (run.terms.serializable()) {
            forbidSuccess("it has failed after a redirect, so the reads of its first request will not be validated."
                    + " Let the call's error end the transaction, or do not follow the redirect");
        }
    }

    /** The first reason counts. If the application fails by itself, its own error stays. */
    private void forbidSuccess(String reason) {
        // Under the monitor, no other thread can see the first half of this without the second.
        synchronized (run) {
            if (!withheld.getAndSet(true)) {
                run.forbidSuccess("a serializable transaction cannot go on after this call: " + reason);
            }
        }
    }
}
