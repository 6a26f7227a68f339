package io.github.concordattx.servlet;

import io.github.concordattx.Concordat;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Route;
import io.github.concordattx.SigningKeys;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletRequestWrapper;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.Collections;
import java.util.Enumeration;
import java.util.List;
import java.util.Objects;
import java.util.function.Function;

/**
 * Makes an application a service: a request with a verified transaction header takes part in that transaction. The
 * filter holds the response, and prepares the request's work before the first byte is sent. A request without the
 * header runs as {@link Concordat#local local} work. Install the filter after authentication.
 */
public final class ConcordatFilter implements Filter {
    private static final String RESPONSE = HeldResponse.class.getName();

    private final SigningKeys keys;
    private final Function<HttpServletRequest, Route> routes;

    /** Uses {@code CONCORDAT_SIGNING_KEYS}, and {@link Route#DEFAULT} for every request. */
    public ConcordatFilter() {
        this(SigningKeys.fromEnvironment(), request -> Route.DEFAULT);
    }

    /** Creates a filter that asks a function for the options of each request. */
    public ConcordatFilter(SigningKeys keys, Function<HttpServletRequest, Route> routes) {
        this.keys = Objects.requireNonNull(keys, "keys");
        this.routes = Objects.requireNonNull(routes, "routes");
    }

    /**
     * Reports an exception that a web framework has caught, so that the request is rolled back whatever status the
     * framework gives it. Without a transaction it does nothing.
     */
    public static void handlerFailed(ServletRequest request, Throwable error) {
        if (request.getAttribute(RESPONSE) instanceof HeldResponse held) {
            held.incoming.handlerFailed(error);
        }
    }

    /**
     * Reports that a web framework is about to write a complete response. Its flush then does not end the request, so
     * the framework can still use the database while it cleans up. Without a transaction it does nothing.
     */
    public static void handlerReturned(ServletRequest request) {
        if (request.getAttribute(RESPONSE) instanceof HeldResponse held) {
            held.ignoreFlushes();
        }
    }

    @Override
    public void doFilter(ServletRequest req, ServletResponse res, FilterChain chain)
            throws IOException, ServletException {
        if (req.getDispatcherType() != DispatcherType.REQUEST
                || !(req instanceof HttpServletRequest request && res instanceof HttpServletResponse response)) {
            chain.doFilter(req, res);
            return;
        }

        try {
            List<String> headers = Collections.list(request.getHeaders(OutgoingCall.TRANSACTION));
            IncomingRequest incoming = IncomingRequest.join(keys, routes.apply(request), request.getMethod(), headers);
            if (incoming == null) {
                Concordat.local(() -> chain.doFilter(request, response));
            } else {
                serve(request, new HeldResponse(response, incoming), chain);
            }
        } catch (IncomingRequest.Refused refused) {
            HeldResponse.sendReply(response, refused.reply());
        } catch (IOException | ServletException | RuntimeException e) {
            throw e;
        } catch (Exception e) { // A lambda with two checked exceptions declares their common superclass.
            throw new ServletException(e);
        }
    }

    private static void serve(HttpServletRequest request, HeldResponse held, FilterChain chain) throws Exception {
        request.setAttribute(RESPONSE, held);
        try {
            held.incoming.run(() -> chain.doFilter(new JoinedRequest(request), held));
        } catch (Throwable e) {
            if (!held.fail()) {
                throw e;
            }
        }
        held.release(held.getStatus());
    }

    /** Waits for after-commit callbacks, so close the pools after the container has stopped. */
    @Override
    public void destroy() {
        IncomingRequest.awaitCallbacks();
    }

    /** The request as a handler in a transaction sees it. */
    private static final class JoinedRequest extends HttpServletRequestWrapper {
        JoinedRequest(HttpServletRequest request) {
            super(request);
        }

        /** A handler may forward all headers with a client that reads no receipts. Nobody would commit that work. */
        @Override
        public Enumeration<String> getHeaderNames() {
            List<String> names = Collections.list(super.getHeaderNames());
            names.removeIf(OutgoingCall.TRANSACTION::equalsIgnoreCase);
            return Collections.enumeration(names);
        }

        /** An asynchronous response would leave the filter before its work is done. */
        @Override
        public AsyncContext startAsync() {
            String message = "an asynchronous or streaming response cannot take part in a transaction. Return the"
                    + " result from the handler itself, or call this route outside the transaction";
            Concordat.setRollbackOnly(message);
            throw new IllegalStateException(message);
        }

        @Override
        public AsyncContext startAsync(ServletRequest req, ServletResponse res) {
            return startAsync();
        }
    }
}
