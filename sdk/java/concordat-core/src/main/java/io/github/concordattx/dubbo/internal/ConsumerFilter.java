package io.github.concordattx.dubbo.internal;

import io.github.concordattx.Concordat;
import io.github.concordattx.OutgoingCall;
import java.io.IOException;
import java.net.URI;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.apache.dubbo.common.URL;
import org.apache.dubbo.common.constants.CommonConstants;
import org.apache.dubbo.common.extension.Activate;
import org.apache.dubbo.common.stream.StreamObserver;
import org.apache.dubbo.rpc.Constants;
import org.apache.dubbo.rpc.Filter;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.Result;
import org.apache.dubbo.rpc.RpcContext;
import org.apache.dubbo.rpc.RpcException;
import org.apache.dubbo.rpc.RpcInvocation;
import org.apache.dubbo.rpc.cluster.ClusterInvoker;
import org.apache.dubbo.rpc.cluster.filter.ClusterFilter;
import org.apache.dubbo.rpc.model.ApplicationModel;
import org.apache.dubbo.rpc.support.RpcUtils;

/**
 * Lets the calls of a reference take part in the run of their thread. A call passes this filter twice. Before the cluster
 * chooses a provider, the filter begins the library's call, which may need several providers to find a hold. After that
 * choice, it hands each try to {@link Tries}.
 */
@Activate(group = CommonConstants.CONSUMER, order = Integer.MAX_VALUE)
public final class ConsumerFilter implements ClusterFilter, Filter {
    /** These return one response of several, or try again after the run has ended. The other work would be lost. */
    private static final Set<String> UNFIT_CLUSTERS = Set.of("broadcast", "forking", "failback");

    private static final String TRACE_PARENT = "traceparent";

    private final Settings settings;

    public ConsumerFilter(ApplicationModel application) {
        settings = Settings.of(application);
        OutgoingCall.registerClient();
    }

    @Override
    public Result invoke(Invoker<?> next, Invocation invocation) {
        if (invocation.get(Tries.class) instanceof Tries tries) {
            return tries.invoke(next, invocation);
        }

        URL url = next.getUrl();
        if (Wire.isInJvm(next instanceof ClusterInvoker<?> cluster ? cluster.getRegistryUrl() : url)) {
            return callInJvm(next, invocation);
        }
        if (Wire.belongsToDubbo(url, invocation) || settings.excluded.contains(Wire.interfaceOf(url))) {
            return Concordat.callOutside(() -> callWithoutTransaction(next, invocation));
        }

        try (OutgoingCall call = OutgoingCall.begin()) {
            return call == null ? callWithoutTransaction(next, invocation) : callInRun(call, next, invocation);
        }
    }

    /** The provider runs on this thread, and so inside this thread's request and local transactions, like any bean. */
    private static Result callInJvm(Invoker<?> next, Invocation invocation) {
        if (Concordat.inTransaction() && next.getUrl().getParameter(Constants.ASYNC_KEY, false)) {
            throw refuse(next.getUrl(), invocation, "with async=true, a provider in this JVM runs on another thread");
        }
        return next.invoke(invocation);
    }

    /** No caller would commit the work of a header that the application has copied. */
    private static Result callWithoutTransaction(Invoker<?> next, Invocation invocation) {
        Wire.removeTransaction(invocation.getObjectAttachments());
        Wire.removeTransaction(RpcContext.getClientAttachment().getObjectAttachments());
        return next.invoke(invocation);
    }

    private static Result callInRun(OutgoingCall call, Invoker<?> next, Invocation invocation) {
        URL url = next.getUrl();
        String cluster = url.getParameter(CommonConstants.CLUSTER_KEY, "");
        if (UNFIT_CLUSTERS.contains(cluster)) {
            throw refuse(url, invocation, "the cluster " + cluster + " hides responses, unlike failover or failfast");
        }
        if (Arrays.stream(RpcUtils.getArguments(invocation)).anyMatch(StreamObserver.class::isInstance)) {
            throw refuse(url, invocation, "a stream outlives its call");
        }

        Wire.removeTransaction(invocation.getObjectAttachments());
        // Dubbo has copied the provider's own parent, which the library would take for the work of a tracer.
        invocation
                .getObjectAttachments()
                .remove(TRACE_PARENT, RpcContext.getServerAttachment().getAttachment(TRACE_PARENT));

        Map<String, List<String>> headers = new HashMap<>();
        invocation.getObjectAttachments().forEach((name, value) -> {
            if (value instanceof String text) {
                headers.put(name, List.of(text));
            }
        });

        try {
            DubboTransport transport = new DubboTransport(next, (RpcInvocation) invocation);
            return call.send(URI.create(Wire.path(url, invocation)), "POST", headers, transport)
                    .get();
        } catch (IOException e) {
            throw new RpcException(e.getMessage(), e);
        }
    }

    /** Fails the run too, because a mock or the cluster failsafe may swallow the exception. */
    static RpcException refuse(URL url, Invocation invocation, String reason) {
        String message = Wire.path(url, invocation) + " cannot take part in a transaction: " + reason
                + ". Make it an ordinary call. If its work may commit alone, wrap the call in Concordat.outside";
        Concordat.setRollbackOnly(message);
        return new RpcException(RpcException.BIZ_EXCEPTION, message);
    }
}
