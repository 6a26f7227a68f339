package io.github.concordattx.dubbo.internal;

import io.github.concordattx.OutgoingCall;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import org.apache.dubbo.common.URL;
import org.apache.dubbo.common.constants.CommonConstants;
import org.apache.dubbo.common.utils.ConfigUtils;
import org.apache.dubbo.rpc.Constants;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.support.RpcUtils;

/** The wire format shared by consumers and providers. See "Dubbo" in docs/design/libraries/adapters.md. */
final class Wire {
    static final String TRANSACTION = OutgoingCall.TRANSACTION.toLowerCase(Locale.ROOT);
    static final String RECEIPTS = OutgoingCall.RECEIPTS.toLowerCase(Locale.ROOT);
    /** The attachment that names the Dubbo application that signed the request. */
    static final String SENDER = "concordat-sender";

    static final List<String> OF_REQUEST = List.of(TRANSACTION, SENDER, "concordat-run");

    /**
     * The method that a caller invokes to prepare or roll back a hold. Like OPTIONS in HTTP, it exists on every
     * provider and runs no application code.
     */
    static final String END_OF_HOLD = CommonConstants.$ECHO;

    static final String CACHE_PROBLEM = "its cache option would keep a result that may roll back";

    private Wire() {}

    /** Returns the path used to match routes. For a generic call, it names the target interface and method. */
    static String path(URL url, Invocation invocation) {
        return "/" + interfaceOf(url) + "/" + RpcUtils.getMethodName(invocation);
    }

    /** Returns the interface name, or "". With application-level discovery, it is available only during a call. */
    static String interfaceOf(URL url) {
        return Objects.requireNonNullElse(url.getServiceInterface(), "");
    }

    /**
     * Detects Dubbo's own discovery and health-check calls. They run no application code, but may be made from a thread
     * that is in a transaction.
     */
    static boolean belongsToDubbo(URL url, Invocation invocation) {
        return interfaceOf(url).startsWith("org.apache.dubbo.metadata.")
                || invocation.getMethodName().equals(CommonConstants.$ECHO);
    }

    /** Returns whether Dubbo's cache filter stores the results of this method, on either side of the call. */
    static boolean cachesResults(URL url, Invocation invocation) {
        return ConfigUtils.isNotEmpty(url.getMethodParameter(RpcUtils.getMethodName(invocation), "cache"));
    }

    static boolean isInJvm(URL url) {
        return Constants.LOCAL_PROTOCOL.equals(url.getProtocol());
    }

    static void removeTransaction(Map<String, Object> attachments) {
        OF_REQUEST.forEach(attachments::remove);
    }
}
