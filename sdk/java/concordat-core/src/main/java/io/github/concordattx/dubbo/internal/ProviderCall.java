package io.github.concordattx.dubbo.internal;

import io.github.concordattx.IncomingRequest;
import io.github.concordattx.Refusals;
import io.github.concordattx.Service;
import io.github.concordattx.Transport;
import java.util.List;
import java.util.Locale;
import org.apache.dubbo.rpc.AsyncRpcResult;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.Result;

/**
 * The provider-side state of a transactional call, shared by {@link ResponseFilter} and {@link HandlerFilter}.
 *
 * <p>HandlerFilter, the innermost filter, joins the transaction and runs the service method. ResponseFilter, the
 * outermost, then prepares or rolls back the work and attaches the receipts to the response.
 */
final class ProviderCall {
    private final Settings.Provider provider;
    private final Transport.Headers headers;

    /** The joined request, until it finishes. At most one of {@code incoming} and {@code answer} is set. */
    private volatile IncomingRequest incoming;
    /** The library's reply, once the request has finished or been answered without running the service method. */
    private volatile IncomingRequest.Reply answer;

    ProviderCall(Settings.Provider provider, String transaction, Invocation invocation) {
        this.provider = provider;
        headers = name -> {
            String key = name.toLowerCase(Locale.ROOT);
            String value = key.equals(Wire.TRANSACTION) ? transaction : invocation.getAttachment(key);
            return value == null ? List.of() : List.of(value);
        };
    }

    /** Serves the caller's request to prepare or roll back its hold. Over HTTP, this is an OPTIONS request. */
    void endHold() {
        try {
            provider.service().endHold(null, "OPTIONS", headers);
        } catch (Service.Answered answered) {
            answer = answered.reply();
        }
    }

    /** Joins the transaction and runs the service method, unless the library rejects the call. */
    Result runHandler(Invoker<?> handler, Invocation invocation) {
        if (incoming == null) { // A filter may run the handler again.
            String path = Wire.path(handler.getUrl(), invocation);
            try {
                incoming = provider.service().join(provider.routes().apply(path), "POST", path, headers);
            } catch (Service.Answered answered) {
                // This exception is a placeholder that respond() replaces. It is a checked exception, so Dubbo does not
                // log it as an error.
                answer = answered.reply();
                return AsyncRpcResult.newDefaultAsyncResult(answered, invocation);
            }
            if (incoming == null) {
                // The route is configured to ignore transactions.
                return handler.invoke(invocation);
            }
            incoming.matched(path);
        }

        Result[] result = new Result[1];
        incoming.run(() -> result[0] = runInTransaction(handler, invocation));
        return result[0];
    }

    private Result runInTransaction(Invoker<?> handler, Invocation invocation) {
        if (Wire.cachesResults(handler.getUrl(), invocation)) {
            return AsyncRpcResult.newDefaultAsyncResult(
                    ConsumerFilter.refuse(handler.getUrl(), invocation, Wire.CACHE_PROBLEM), invocation);
        }

        Result result = handler.invoke(invocation);

        if (result instanceof AsyncRpcResult async && !async.getResponseFuture().isDone()) {
            String problem = "an asynchronous response cannot take part in a transaction, and work on its other thread"
                    + " may have committed outside the transaction. Do the work on the method's thread, before the"
                    + " method returns, and return CompletableFuture.completedFuture [streamed-response]";
            Refusals.failRun(problem);
            return AsyncRpcResult.newDefaultAsyncResult(new IllegalStateException(problem), invocation);
        }
        if (result.hasException()) {
            incoming.handlerFailed(result.getException());
        }
        return result;
    }

    /** Prepares, holds or rolls back the work, and puts the receipts into the response. */
    void respond(Result response) {
        IncomingRequest.Reply reply = finish(response.hasException() ? 500 : 200);
        if (reply == null) {
            return;
        }

        // The library has rejected the call or cannot commit its work, so replace the method's result with the error.
        if (reply.text() != null && reply.status() >= 400) {
            response.setValue(null);
            response.setException(new IllegalStateException(reply.text()));
        }
        if (reply.receipts() != null) {
            response.setAttachment(Wire.RECEIPTS, reply.receipts());
        }
    }

    /** Finishes the request. Returns null if there is no reply, as when another filter bypassed the handler. */
    synchronized IncomingRequest.Reply finish(int status) {
        if (incoming != null) {
            answer = incoming.finish(status);
            incoming = null;
        }
        return answer;
    }
}
