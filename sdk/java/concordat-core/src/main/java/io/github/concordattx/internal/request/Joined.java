package io.github.concordattx.internal.request;

import io.github.concordattx.Action;
import io.github.concordattx.internal.wire.ServiceReply;

/** A request that takes part in a transaction. The public IncomingRequest documents the methods. */
public sealed interface Joined permits Incoming, RequestFromTest, SurveyedRequest {
    <E extends Throwable> void run(Action<E> handler) throws E;

    void matched(String routePattern);

    void handlerFailed(Throwable error);

    ServiceReply finish(int status);
}
