package io.github.concordattx.internal.caller;

import io.github.concordattx.Result;
import io.github.concordattx.Work;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.wire.RunState;
import java.util.List;

/** Runs a transaction function called inside an existing run. It joins that run instead of committing separately. */
public final class NestedFunctions {
    private NestedFunctions() {}

    /**
     * Calls the function as part of the enclosing request. The run's id, use of holds and serializability were fixed
     * when it began, so the run fails if the nested options require something else.
     */
    public static <T, E extends Throwable> Result<T> join(Request request, Options options, Work<T, E> function)
            throws E {
        request.run.check();
        if (options.id() != null && !options.id().equals(request.run.id)) {
            throw request.run.refuse(
                    "wrong-context",
                    "a nested transaction joins the run, so it cannot choose the id " + options.id() + ": it could then"
                            + " commit twice. Let the outermost caller choose the id, or wrap this function in"
                            + " Concordat.outside if it may commit independently");
        }
        if (options.hold() && !request.sender.tickets.areUsed() && request.run.role != RunState.Role.TEST) {
            throw request.run.refuse(
                    "wrong-context",
                    "a nested transaction has the hold option, but joins a transaction that has no hold in this"
                            + " service. Set the option on the outermost transaction; every service in the call chain"
                            + " must allow holds");
        }
        if (options.isSerializable() && !request.run.terms.serializable()) {
            throw request.run.refuse(
                    "wrong-context",
                    "a nested transaction asks for SERIALIZABLE, but joins a transaction that is not"
                            + " serializable. Set the isolation option on the outermost transaction. To use that level in only"
                            + " one database, set it on the route or on the local transaction");
        }

        request.branches.scope.requireIsolation(options.isolation());
        try {
            return new Result<>(function.call(), request.run.id, List.of(), false);
        } catch (Throwable e) {
            // The function's partial work cannot be undone separately. Fail the run, in case the exception is caught.
            request.run.nestedFunctionFailed(e);
            throw e;
        }
    }
}
