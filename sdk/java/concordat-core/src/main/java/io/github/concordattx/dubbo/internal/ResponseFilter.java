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
 * The provider's first filter after those that set up Dubbo's context. It hides the header, ends holds, and prepares the
 * work when all other filters have had their say about the response.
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

        // Dubbo passes a provider's attachments on to its calls. That service would prepare work that nobody commits.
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

    /** Returns why the call cannot even reach the service, or null. */
    private String problem(Invocation invocation) {
        if (settings.provider == null) {
            return "this provider takes no part in transactions. Enable Concordat's starter in it, or without Spring call"
                    + " ConcordatDubbo.serve. If its work may commit alone, wrap the call in Concordat.outside";
        }

        // An application without the library passes the header on, and this provider's receipts back. Its caller would
        // take those for the application's own, and never learn that it has committed alone.
        String signer = invocation.getAttachment(Wire.SENDER);
        String sender = invocation.getAttachment(CommonConstants.REMOTE_APPLICATION_KEY);
        if (signer != null && sender != null && !signer.equals(sender)) {
            return "the application " + sender + " has passed on a transaction of " + signer
                    + " without taking part, so its own work commits alone. Add Concordat to " + sender;
        }
        return null;
    }

    private static Result serve(ProviderCall call, Invoker<?> next, Invocation invocation) {
        if (invocation.getMethodName().equals(Wire.END_OF_HOLD)) {
            call.endHold();
            return AsyncRpcResult.newDefaultAsyncResult("", invocation);
        }

        try {
            return Concordat.callOutside(() -> next.invoke(invocation));
        } catch (RuntimeException | Error e) {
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
     * If a result has an exception at once, the server of Triple sends that without the attachments. The caller would miss
     * a conflict, and could not find a hold. So this result shows its exception only to listeners, as an asynchronous one does.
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
