package io.github.concordattx.dubbo.internal;

import io.github.concordattx.Transport;
import java.io.IOException;
import java.io.InterruptedIOException;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Supplier;
import org.apache.dubbo.common.URL;
import org.apache.dubbo.common.constants.CommonConstants;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.InvokeMode;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.Result;
import org.apache.dubbo.rpc.RpcContext;
import org.apache.dubbo.rpc.RpcException;
import org.apache.dubbo.rpc.RpcInvocation;
import org.apache.dubbo.rpc.cluster.ClusterInvoker;

/**
 * Sends the requests of one Dubbo call. If the run has a hold, the call must reach the provider that keeps the branch
 * open (the holder), so it may have to be resent to several providers in turn. Each response contains a supplier that
 * returns the call's result or throws its exception.
 *
 * <p>The transport blocks even for asynchronous calls. Callbacks chained to the future therefore run on the
 * application's thread, inside the transaction. On a Dubbo thread, their work would commit on its own.
 */
final class DubboTransport implements Transport<Supplier<Result>> {
    private final Invoker<?> next;
    private final RpcInvocation original;
    private final URL consumerUrl = RpcContext.getServiceContext().getConsumerUrl();

    /** The most recent request. If the call began a hold, this request's provider is the holder. */
    private volatile Tries.Try latest;

    /** The round-robin position for {@link #nextProvider}. */
    private int nextIndex = ThreadLocalRandom.current().nextInt(Short.MAX_VALUE);

    DubboTransport(Invoker<?> next, RpcInvocation original) {
        this.next = next;
        this.original = original;
    }

    @Override
    public Response<Supplier<Result>> send(Message message) throws IOException {
        // The only message without a body is the library's request to prepare or roll back the hold.
        return message.hasBody() ? call(message) : endHold(message);
    }

    /** Sends the application's invocation. Dubbo selects the provider for the first request, but not for a resend. */
    private Response<Supplier<Result>> call(Message message) throws IOException {
        Tries tries = new Tries(message.timeout());
        RpcInvocation invocation =
                copy(original, original.getMethodName(), original.getParameterTypes(), original.getArguments());
        invocation.setReturnType(original.getReturnType());
        invocation.setReturnTypes(original.getReturnTypes());
        invocation.setInvokeMode(original.getInvokeMode());
        invocation.getAttributes().putAll(original.getAttributes());
        invocation.addObjectAttachments(original.getObjectAttachments());
        addHeaders(message, invocation);

        // Restore the consumer URL, which Dubbo may have cleared after an earlier asynchronous request.
        RpcContext.getServiceContext().setConsumerUrl(consumerUrl);
        Response<Supplier<Result>> response = receive(tries, () -> {
            if (!(next instanceof ClusterInvoker<?> cluster)) { // A service mesh chooses the provider.
                return tries.invoke(next, invocation);
            }

            // ConsumerFilter finds this attribute, and uses it to record each request that Dubbo sends to a provider.
            invocation.put(Tries.class, tries);
            return (latest == null ? cluster : nextProvider(cluster, invocation)).invoke(invocation);
        });

        latest = tries.last();
        invocation.getInvokedInvokers().forEach(original::addInvokedInvoker); // for Dubbo's metrics and traces
        // Some Dubbo cluster modes, such as broadcast, call several providers. Only the last response's receipts are
        // kept, so the other providers' work would be lost.
        if (tries.haveSeveralResults()) {
            throw ConsumerFilter.refuse(next.getUrl(), original, "its cluster called several providers");
        }
        return response;
    }

    /**
     * Selects another provider when the previous one was busy or was not the holder. A sticky or consistent-hash load
     * balancer would keep choosing the same provider, so this method instead cycles through the providers that Dubbo's
     * routing rules allow.
     */
    private Invoker<?> nextProvider(ClusterInvoker<?> cluster, Invocation invocation) {
        List<? extends Invoker<?>> providers = cluster.getDirectory().list(invocation).stream()
                .filter(Invoker::isAvailable)
                .toList();
        return providers.isEmpty() ? cluster : providers.get(nextIndex++ % providers.size());
    }

    /**
     * Asks the holder to prepare or roll back. The request uses Dubbo's built-in echo method, which runs no application
     * code. It goes directly to the holder, because a provider that is shutting down may no longer be in the registry.
     */
    private Response<Supplier<Result>> endHold(Message message) throws IOException {
        Tries.Try first = latest;
        RpcInvocation echo = copy(first.invocation, Wire.END_OF_HOLD, new Class<?>[] {Object.class}, new Object[] {""});
        echo.setReturnType(Object.class);
        echo.setInvokeMode(InvokeMode.SYNC);
        addHeaders(message, echo);
        for (String key : List.of(CommonConstants.GROUP_KEY, CommonConstants.VERSION_KEY)) {
            if (first.invocation.getObjectAttachment(key) != null) {
                echo.setObjectAttachment(key, first.invocation.getObjectAttachment(key));
            }
        }
        // Override the timeout configured on the Dubbo reference. It was chosen for the application's methods, whereas
        // a prepare may have to wait for other services.
        echo.setAttachment(
                CommonConstants.TIMEOUT_KEY, String.valueOf(message.timeout().toMillis()));

        RpcContext.RestoreServiceContext outer = RpcContext.storeServiceContext();
        try {
            RpcContext.getServiceContext().setConsumerUrl(first.consumerUrl);
            Tries tries = new Tries(message.timeout());
            return receive(tries, () -> tries.invoke(first.provider, echo));
        } finally {
            RpcContext.restoreServiceContext(outer);
        }
    }

    /**
     * Copies an invocation for a new request. The original cannot be reused, because Dubbo may still be encoding it
     * after a timeout.
     */
    private static RpcInvocation copy(Invocation of, String method, Class<?>[] types, Object[] arguments) {
        return new RpcInvocation(
                of.getTargetServiceUniqueName(),
                of.getServiceModel(),
                method,
                of.getServiceName(),
                of.getProtocolServiceKey(),
                types,
                arguments,
                new HashMap<>(),
                of.getInvoker(),
                Collections.synchronizedMap(new HashMap<>()),
                null);
    }

    private void addHeaders(Message message, Invocation invocation) {
        Map<String, Object> attachments = invocation.getObjectAttachments();
        message.headers().forEach((name, values) -> {
            String lowerCase = name.toLowerCase(Locale.ROOT);
            attachments.putIfAbsent(Wire.OF_REQUEST.contains(lowerCase) ? lowerCase : name, values.get(0));
        });

        // Record which application signed the header. Suppose that A calls B, and B calls C. If B does not use this
        // library, its work commits outside the transaction, yet Dubbo still forwards A's header to C. This attachment
        // lets C see that the signer is not the sender, and reject the call.
        if (attachments.get(CommonConstants.REMOTE_APPLICATION_KEY) instanceof String application) {
            attachments.put(Wire.SENDER, application);
        }
    }

    /**
     * Sends a request and waits for the response. If Dubbo throws an RpcException, the response's supplier rethrows it
     * later, so that the library can first process the status and headers.
     */
    private static Response<Supplier<Result>> receive(Tries tries, Supplier<Result> request) throws IOException {
        Result result;
        try {
            result = request.get();
        } catch (RpcException e) {
            if (Thread.currentThread().isInterrupted()) {
                throw new InterruptedIOException("the call was interrupted [cancelled]");
            }
            return response(tries, e, () -> {
                throw e;
            });
        }

        try {
            return response(tries, result.get().getException(), () -> result);
        } catch (ExecutionException e) {
            return response(tries, e.getCause(), () -> result);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new InterruptedIOException("the call was interrupted [cancelled]");
        }
    }

    private static Response<Supplier<Result>> response(Tries tries, Throwable error, Supplier<Result> value) {
        return new Response<>(
                value, tries.status(error != null), tries.headers(), () -> String.valueOf(error), () -> {});
    }
}
