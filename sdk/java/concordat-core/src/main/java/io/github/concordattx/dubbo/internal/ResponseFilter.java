package io.github.concordattx.dubbo.internal;

import io.github.concordattx.Concordat;
import org.apache.dubbo.common.constants.CommonConstants;
import org.apache.dubbo.common.extension.Activate;
import org.apache.dubbo.rpc.AsyncRpcResult;
import org.apache.dubbo.rpc.BaseFilter;
import org.apache.dubbo.rpc.Filter;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.Result;
import org.apache.dubbo.rpc.RpcContext;
import org.apache.dubbo.rpc.model.ApplicationModel;

/**
 * The outermost provider filter, apart from the filters that set up Dubbo's context. It removes the transaction header
 * so that Dubbo does not forward it, and answers requests to end a hold. It also prepares a call's work once all other
 * filters have processed the response.
 */
@Activate(group = CommonConstants.PROVIDER, order = Integer.MIN_VALUE + 1)
public final class ResponseFilter implements Filter, BaseFilter.Listener {
    private final Settings settings;

    public ResponseFilter(ApplicationModel application) {
        settings = Settings.of(application);
    }

    @Override
    public Result invoke(Invoker<?> next, Invocation invocation) {
        if (Wire.isInJvm(next.getUrl())) {
            return next.invoke(invocation);
        }
        String transaction = invocation.getAttachment(Wire.TRANSACTION);
        if (transaction == null) {
            return Concordat.callOutside(() -> next.invoke(invocation));
        }

        // Dubbo forwards a provider's attachments to the services that it calls. Remove the header, or those services
        // would prepare work that is never committed.
        String problem = problem(invocation);
        Wire.removeTransaction(invocation.getObjectAttachments());
        Wire.removeTransaction(RpcContext.getServerAttachment().getObjectAttachments());
        if (problem != null) {
            return AsyncRpcResult.newDefaultAsyncResult(new IllegalStateException(problem), invocation);
        }

        ProviderCall call = new ProviderCall(settings.provider, transaction, invocation);
        invocation.put(ProviderCall.class, call);
        Result result = serve(call, next, invocation);
        return CommonConstants.TRIPLE.equals(next.getUrl().getProtocol())
                ? new TripleResult((AsyncRpcResult) result, invocation)
                : result;
    }

    /** Returns the reason to reject the call before joining its transaction, or null if there is none. */
    private String problem(Invocation invocation) {
        if (settings.provider == null) {
            return "this provider does not accept transactions. Enable Concordat's starter in it, or without Spring"
                    + " call ConcordatDubbo.serve. If its work may commit independently, wrap the call in"
                    + " Concordat.outside [route-not-enabled]";
        }

        // Suppose that A calls B, which does not use this library, and B calls this provider. Dubbo forwards A's header
        // to us and our receipts to A, so A would never notice that B had committed on its own. Detect this by
        // comparing the application that signed the header with the application that sent the call.
        String signer = invocation.getAttachment(Wire.SENDER);
        String sender = invocation.getAttachment(CommonConstants.REMOTE_APPLICATION_KEY);
        if (signer != null && sender != null && !signer.equals(sender)) {
            return "the application " + sender + " forwarded a transaction from " + signer
                    + " without taking part, so its own work commits independently. Add Concordat to " + sender
                    + " [not-wrapped]";
        }
        return null;
    }

    /**
     * Answers a request to prepare or roll back a hold, and passes any other call down the chain. The remaining filters
     * run as outside work, until {@link HandlerFilter} joins the transaction.
     */
    private static Result serve(ProviderCall call, Invoker<?> next, Invocation invocation) {
        if (invocation.getMethodName().equals(Wire.END_OF_HOLD)) {
            call.endHold();
            return AsyncRpcResult.newDefaultAsyncResult("", invocation);
        }

        try {
            return Concordat.callOutside(() -> next.invoke(invocation));
        } catch (RuntimeException | Error e) {
            // Status 0 means that there is no response, and rolls back the work.
            call.finish(0);
            throw e;
        }
    }

    @Override
    public void onResponse(Result response, Invoker<?> invoker, Invocation invocation) {
        if (invocation.get(ProviderCall.class) instanceof ProviderCall call) {
            call.respond(response);
        }
    }

    @Override
    public void onError(Throwable error, Invoker<?> invoker, Invocation invocation) {
        if (invocation.get(ProviderCall.class) instanceof ProviderCall call) {
            call.finish(0);
        }
    }

    /**
     * A result that reveals its exception only to listeners, as an asynchronous result does. If the Triple server saw
     * the exception directly, it would send a response without attachments. The caller needs those attachments to
     * detect a conflict or locate a hold.
     */
    @SuppressWarnings("serial")
    private static final class TripleResult extends AsyncRpcResult {
        TripleResult(AsyncRpcResult result, Invocation invocation) {
            super(result.getResponseFuture(), invocation);
        }

        @Override
        public boolean hasException() {
            return getResponseFuture().isCompletedExceptionally();
        }
    }
}
