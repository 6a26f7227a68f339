package io.github.concordattx.dubbo.internal;

import io.github.concordattx.Concordat;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Refusals;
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
 * Enlists a Dubbo reference's calls in the current thread's run.
 *
 * <p>Each call passes through this filter twice. Before the Dubbo cluster selects a provider, the filter begins the
 * {@link OutgoingCall}, which may contact several providers to find the one that holds the run's open branch.
 * After the selection, the filter records each request in {@link Tries}.
 */
@Activate(group = CommonConstants.CONSUMER, order = Integer.MAX_VALUE)
public final class ConsumerFilter implements ClusterFilter, Filter {
    /**
     * Cluster strategies that would lose work, because they either return only one of several responses or retry after
     * the run has ended.
     */
    private static final Set<String> UNFIT_CLUSTERS = Set.of("broadcast", "forking", "failback");

    private static final String TRACE_PARENT = "traceparent";

    private final Settings settings;

    public ConsumerFilter(ApplicationModel application) {
        settings = Settings.of(application);
        OutgoingCall.registerClient();
    }

    @Override
    public Result invoke(Invoker<?> next, Invocation invocation) {
        // Only the second pass finds this attribute, which the first pass attached to the invocation.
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
            if (call != null && !settings.destinations.test(Wire.interfaceOf(url))) {
                throw call.refuse("the Dubbo interface " + Wire.interfaceOf(url) + " is not a destination of"
                        + " transactions, so the call was not sent. If it is your own service, add it to"
                        + " concordat.destinations, or without Spring to ConcordatDubbo.restrict. A third party must not"
                        + " get the transaction's signed header: if its work may commit independently, wrap the call in"
                        + " Concordat.outside [destination-not-listed]");
            }
            return call == null ? callWithoutTransaction(next, invocation) : callInRun(call, next, invocation);
        }
    }

    /**
     * Calls an in-JVM provider. As with an ordinary method call, the provider runs on this thread, and so shares the
     * thread's current request and transactions.
     */
    private static Result callInJvm(Invoker<?> next, Invocation invocation) {
        if (Concordat.inTransaction() && next.getUrl().getParameter(Constants.ASYNC_KEY, false)) {
            throw refuse(next.getUrl(), invocation, "with async=true, a provider in this JVM runs on another thread");
        }
        return next.invoke(invocation);
    }

    /**
     * Sends a call outside any transaction. A transaction header copied from another call would make the provider
     * prepare work that is never committed, so the header is removed first.
     */
    private static Result callWithoutTransaction(Invoker<?> next, Invocation invocation) {
        Wire.removeTransaction(invocation.getObjectAttachments());
        Wire.removeTransaction(RpcContext.getClientAttachment().getObjectAttachments());
        return next.invoke(invocation);
    }

    /**
     * Sends a call as part of the run. The library models calls as HTTP, so attachments become the headers of a POST.
     */
    private static Result callInRun(OutgoingCall call, Invoker<?> next, Invocation invocation) {
        URL url = next.getUrl();
        String cluster = url.getParameter(CommonConstants.CLUSTER_KEY, "");
        if (UNFIT_CLUSTERS.contains(cluster)) {
            throw refuse(url, invocation, "the cluster " + cluster + " hides responses, unlike failover or failfast");
        }
        if (Wire.cachesResults(url, invocation)) {
            throw refuse(url, invocation, Wire.CACHE_PROBLEM);
        }
        if (Arrays.stream(RpcUtils.getArguments(invocation)).anyMatch(StreamObserver.class::isInstance)) {
            throw refuse(url, invocation, "a stream outlives its call");
        }

        Wire.removeTransaction(invocation.getObjectAttachments());
        // Dubbo forwards the traceparent of the incoming call. Remove it, or the library would assume that a tracer had
        // already set the header for this call.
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

    /**
     * Returns the exception for a call that cannot take part in a transaction. This method also fails the run, because
     * a Dubbo mock or the failsafe strategy may swallow the exception.
     */
    static RpcException refuse(URL url, Invocation invocation, String reason) {
        String message = Wire.path(url, invocation) + " cannot take part in a transaction: " + reason
                + ". Make it an ordinary call. If its work may commit independently, wrap the call in"
                + " Concordat.outside [streamed-response]";
        Refusals.failRun(message);
        return new RpcException(RpcException.BIZ_EXCEPTION, message);
    }
}
