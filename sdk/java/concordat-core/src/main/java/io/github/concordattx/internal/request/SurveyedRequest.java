package io.github.concordattx.internal.request;

import io.github.concordattx.Action;
import io.github.concordattx.Outcome;
import io.github.concordattx.Route;
import io.github.concordattx.internal.hold.Tickets;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.Names;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.ServiceReply;
import io.github.concordattx.internal.wire.Survey;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Trace;

/**
 * A test's request that a survey runs in a transaction of its own (L13).
 *
 * <p>The request follows the rules of a service, but its branches are the ordinary transactions of test mode. They
 * commit as soon as the handler has succeeded, as if the caller had committed at once.
 */
public final class SurveyedRequest implements Joined {
    private static final long LOCK_WAIT = 5000;

    private final Request request;
    private final Survey survey;
    private final boolean mayDiscard;
    private final String method;
    private volatile String pattern;
    private volatile Throwable handlerError;

    public SurveyedRequest(Route route, String method, String path) {
        Terms terms = Terms.ofOnlyRun("survey-" + Names.random(20), Terms.TEST_TIMEOUT, LOCK_WAIT, false);
        request = new Request(
                RunState.Role.TEST,
                terms,
                Keys.parse(null),
                route.isolation(),
                new Tickets(Holding.NOT_ASKED),
                Trace.NONE);
        survey = new Survey(terms.id());
        request.run.survey = survey;

        mayDiscard = route.discardDeclinedWrites();
        this.method = method;
        pattern = path;
    }

    @Override
    public <E extends Throwable> void run(Action<E> handler) throws E {
        try {
            Context.run(Context.of(request), handler);
        } catch (Throwable e) {
            handlerFailed(e);
            throw e;
        }
    }

    @Override
    public void matched(String routePattern) {
        // The pattern of a front controller's servlet says less than the path.
        if (!routePattern.isEmpty() && !routePattern.equals("/") && !routePattern.endsWith("/*")) {
            pattern = routePattern;
        }
    }

    @Override
    public void handlerFailed(Throwable error) {
        handlerError = error;
    }

    @Override
    public ServiceReply finish(int status) {
        boolean succeeded = status > 0 && status < 400;
        Outcome outcome = Outcome.ABORT;
        try {
            if (succeeded) {
                outcome = commit(status);
            } else if (!mayDiscard && request.run.failure() == null) {
                request.branches.committedWriteSites().forEach(survey::discard);
            }
        } finally {
            request.end();
            request.branches.settle(false); // This does nothing after a commit.
        }

        Failure failure = succeeded ? request.run.failure() : null;
        String problem = failure == null ? "" : failure.text();
        survey.end(method + " " + pattern, status == 0 ? 500 : status, request.hasWorked(), problem);

        request.complete(outcome);
        return failure == null
                ? new ServiceReply("none", status, null)
                : new ServiceReply("none", failure.status(), failure.message());
    }

    private Outcome commit(int status) {
        request.finishWork();
        if (handlerError != null && (request.effects.awaitOutcome() || request.branches.haveWritten())) {
            Incoming.refuseHiddenFailure(request.run, handlerError, status);
        }
        if (request.effects.awaitOutcome() && !request.hasWorked()) {
            request.run.failUnlessFailed("wrong-context", Incoming.CALLBACK_WITHOUT_DATABASE, null);
        }

        request.prepare(null, false);
        if (request.run.failure() == null) {
            request.branches.settle(true);
        }
        return request.run.failure() == null ? Outcome.COMMIT : Outcome.ABORT;
    }
}
