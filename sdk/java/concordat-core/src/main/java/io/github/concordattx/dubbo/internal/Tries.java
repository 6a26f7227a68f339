package io.github.concordattx.dubbo.internal;

import io.github.concordattx.Transport;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.apache.dubbo.common.URL;
import org.apache.dubbo.common.constants.CommonConstants;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.Result;
import org.apache.dubbo.rpc.RpcContext;
import org.apache.dubbo.rpc.RpcException;
import org.apache.dubbo.rpc.support.RpcUtils;

/**
 * Records each request (a <em>try</em>) that a Dubbo cluster sends to a provider for one invocation. The cluster's own
 * result is not enough: Dubbo drops the attachments of a response that contains an RpcException, and the failsafe
 * strategy turns a lost response into null.
 *
 * <p>Retries by the failover strategy are safe, just as retries by an HTTP proxy are. Only the last try's receipts
 * count, so any work prepared by earlier tries is rolled back.
 */
final class Tries {
    static final class Try {
        final Invoker<?> provider;
        final Invocation invocation;
        /**
         * The consumer URL, saved for the request that ends a hold. With application-level service discovery, Dubbo
         * reads the provider's interface name from this URL.
         */
        final URL consumerUrl = RpcContext.getServiceContext().getConsumerUrl();

        private volatile boolean succeeded;
        /** Whether the provider responded, even with an exception, as opposed to timing out or being unreachable. */
        private volatile boolean answered;

        private volatile String receipts;

        private Try(Invoker<?> provider, Invocation invocation) {
            this.provider = provider;
            this.invocation = invocation;
        }

        /**
         * Records the response and removes its receipts. If this application is itself serving a call, Dubbo would
         * otherwise copy them into the application's response, overwriting the receipts there.
         */
        private void receive(Result response) {
            if (response.getObjectAttachments().remove(Wire.RECEIPTS) instanceof String value) {
                receipts = value;
            }
            succeeded = !response.hasException();
            answered = receipts != null || !isOutage(response.getException());
        }

        /**
         * Returns whether the service method ran and threw an exception, which is how a Dubbo provider declines. Dubbo's
         * own errors have no receipts. The request that ends a hold runs no such method, and its status decides whether
         * the run is retried.
         */
        private boolean hasDeclined() {
            return !succeeded && receipts != null && !invocation.getMethodName().equals(Wire.END_OF_HOLD);
        }

        /** Detects timeouts and network errors, which the Triple protocol reports as synthetic responses. */
        private static boolean isOutage(Throwable error) {
            return error instanceof RpcException e && (e.isTimeout() || e.isNetwork());
        }
    }

    private final List<Try> all = new CopyOnWriteArrayList<>();
    private final long deadline;

    Tries(Duration timeout) {
        deadline = System.nanoTime() + timeout.toNanos();
    }

    /**
     * Sends one request to a provider, with its timeout limited to the run's remaining time, and records the response.
     */
    Result invoke(Invoker<?> provider, Invocation invocation) {
        URL url = provider.getUrl(); // This URL includes the provider's settings.
        if (RpcUtils.isOneway(url, invocation)) {
            throw ConsumerFilter.refuse(url, invocation, "with return=false, it has no response");
        }
        if (Thread.currentThread().isInterrupted()) {
            // BIZ_EXCEPTION stops the failover strategy from retrying.
            throw new RpcException(RpcException.BIZ_EXCEPTION, "the call was interrupted [cancelled]");
        }

        long left = Math.max(1, Duration.ofNanos(deadline - System.nanoTime()).toMillis());
        String method = RpcUtils.getMethodName(invocation);
        if (RpcUtils.getTimeout(url, method, RpcContext.getClientAttachment(), invocation, 1) > left) {
            invocation.setAttachment(CommonConstants.TIMEOUT_KEY, String.valueOf(left));
        }

        Try attempt = new Try(provider, invocation);
        all.add(attempt);
        return provider.invoke(invocation).whenCompleteWithContext((response, error) -> {
            if (error == null) {
                attempt.receive(response);
            }
        });
    }

    /** Returns the last try, or null if no request was sent. */
    Try last() {
        return all.isEmpty() ? null : all.get(all.size() - 1);
    }

    /** Returns whether an earlier try succeeded. If so, the application may rely on work that will not commit. */
    boolean haveSeveralResults() {
        return all.stream().filter(attempt -> attempt != last()).anyMatch(attempt -> attempt.succeeded);
    }

    Transport.Headers headers() {
        String receipts = last() == null ? null : last().receipts;
        return name -> receipts != null && name.equalsIgnoreCase(Wire.RECEIPTS) ? List.of(receipts) : List.of();
    }

    /**
     * Maps the result to the equivalent HTTP status.
     *
     * @param failed whether the application receives an exception
     */
    int status(boolean failed) {
        Try last = last();
        if (last == null) {
            // No request was sent: either no provider was available, or a cache supplied the result.
            return failed ? 503 : 200;
        }
        if (!last.answered) {
            return 503;
        }
        if (last.succeeded && !failed) {
            return 200;
        }

        // The provider's library may have rejected the call because the provider refuses the transaction, does not have
        // the run's hold, or has no free thread. The first word of the receipts attachment says which.
        return switch (last.receipts == null ? "" : last.receipts.split("[ ;]", 2)[0]) {
            case "refused" -> 403;
            case "elsewhere" -> 421;
            case "busy" -> 429;
            default -> last.hasDeclined() ? 422 : 500;
        };
    }
}
