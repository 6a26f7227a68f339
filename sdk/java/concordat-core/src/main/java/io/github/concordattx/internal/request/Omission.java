package io.github.concordattx.internal.request;

import io.github.concordattx.internal.hold.Exchange;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.RunState;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Keeps a run from committing without a write that a handler committed before it declined a call (L19).
 *
 * <p>A handler may record a declined card, commit, and respond with 402. Without a transaction, the record stays. In
 * one, it is rolled back with the request. The service reports what it has discarded. The services in between pass that
 * on, and only the caller fails, because only the caller knows whether the run is meant to commit.
 */
final class Omission {
    private final RunState run;
    private final AtomicReference<String> first = new AtomicReference<>();

    Omission(RunState run) {
        this.run = run;
    }

    /** Records a write that the called service, or one further downstream, has discarded by declining a call. */
    void note(Exchange.Answer<?> answer) {
        ResponseHeader header = answer.header();
        boolean declined = header.discarded() && isDecline(answer);
        omit(declined && header.omitted().isEmpty() ? answer.source() : header.omitted());
    }

    /** Handles a response to a call that wrote before a redirect. An error status discards that write. */
    void noteAfterWrite(Exchange.Answer<?> answer) {
        if (isDecline(answer)) {
            omit(answer.source() + " after a redirect");
        }
    }

    private static boolean isDecline(Exchange.Answer<?> answer) {
        return answer.response().status() / 100 == 4;
    }

    private void omit(String call) {
        if (!call.isEmpty() && first.compareAndSet(null, call) && run.role != RunState.Role.SERVICE) {
            run.forbidSuccess(
                    "write-before-decline",
                    "a service committed a write and then declined the call, so the transaction would commit"
                            + " without that write (" + call
                            + "). Throw an exception after that response, or make the handler"
                            + " roll back before it declines. If the write may be lost, give its route the option to discard"
                            + " declined writes (in Spring, discard-declined-writes=true in"
                            + " concordat.routes). If the handler wrote and then redirected, do not follow the"
                            + " redirect");
        }
    }

    /** Describes the first call whose write was discarded, or returns "". */
    String call() {
        String call = first.get();
        return call == null ? "" : call;
    }
}
