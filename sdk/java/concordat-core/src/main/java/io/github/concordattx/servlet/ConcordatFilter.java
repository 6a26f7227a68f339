package io.github.concordattx.servlet;

import io.github.concordattx.IncomingRequest;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Refusals;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.github.concordattx.Transport;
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
import java.io.OutputStream;
import java.util.Collections;
import java.util.Enumeration;
import java.util.List;
import java.util.Objects;
import java.util.function.Function;

/**
 * Lets a servlet application join its callers' transactions. A request takes part if it carries a valid transaction
 * header and its route accepts transactions. The filter buffers the response, and prepares the request's work before
 * sending the first byte. Requests without the header commit as usual.
 *
 * <p>Install this filter after authentication, and the {@link #beforeSecurity} filter before authentication.
 */
public final class ConcordatFilter implements Filter {
    private static final String RESPONSE = BufferedResponse.class.getName();

    private final Service service;
    private final Function<HttpServletRequest, Route> routes;

    /**
     * Creates the filter.
     *
     * @param routes maps a request to its route's options, or to null if the route does not take part. Pass
     *     {@code request -> Route.ACCEPT} to enable all routes
     */
    public ConcordatFilter(Service service, Function<HttpServletRequest, Route> routes) {
        this.service = Objects.requireNonNull(service, "service");
        this.routes = Objects.requireNonNull(routes, "routes");
    }

    /**
     * Returns a filter to install ahead of security, CORS and CSRF filters. Those filters might otherwise reject the
     * signed OPTIONS request that a caller sends to end a hold. The returned filter answers the OPTIONS request without
     * running a handler, and passes all other requests down the chain.
     *
     * @param routes the same function that you pass to the constructor
     */
    public static Filter beforeSecurity(Service service, Function<HttpServletRequest, Route> routes) {
        return (req, res, chain) -> {
            if (req.getDispatcherType() == DispatcherType.REQUEST
                    && req instanceof HttpServletRequest request
                    && hasTransaction(request)) {
                try {
                    service.endHold(routes.apply(request), sentMethod(request), headers(request));
                } catch (Service.Answered answered) {
                    answer(request, (HttpServletResponse) res, answered.reply());
                    return;
                }
            }
            chain.doFilter(req, res);
        };
    }

    private static boolean hasTransaction(HttpServletRequest request) {
        return request.getHeader(OutgoingCall.TRANSACTION) != null;
    }

    /** Returns the method that the caller signed, ignoring overrides such as Spring's HiddenHttpMethodFilter. */
    private static String sentMethod(HttpServletRequest request) {
        return request instanceof HttpServletRequestWrapper wrapper
                        && wrapper.getRequest() instanceof HttpServletRequest wrapped
                ? sentMethod(wrapped)
                : request.getMethod();
    }

    private static Transport.Headers headers(HttpServletRequest request) {
        return name -> request.getHeader(name) == null ? List.of() : Collections.list(request.getHeaders(name));
    }

    private static void answer(HttpServletRequest request, HttpServletResponse response, IncomingRequest.Reply reply)
            throws IOException {
        // These statuses tell the caller to resend the request, because the hold is on another replica (421) or this
        // replica is busy (429). Drain the request body before responding. Otherwise the container may reset the
        // connection, and the caller would miss the response.
        boolean asksToResend = reply.status() == 421 || reply.status() == 429;
        if (asksToResend) {
            request.getInputStream().transferTo(OutputStream.nullOutputStream());
        }
        BufferedResponse.sendReply(response, reply);
    }

    /**
     * Reports an exception that a web framework caught, so that the request rolls back regardless of its response
     * status. This does nothing if the request is not in a transaction.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     */
    public static void handlerFailed(ServletRequest request, Throwable error) {
        if (request.getAttribute(RESPONSE) instanceof BufferedResponse buffered) {
            buffered.incoming.handlerFailed(error);
        }
    }

    /**
     * Reports the route pattern that a web framework has matched; see {@link IncomingRequest#matched}.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     */
    public static void matched(ServletRequest request, String routePattern) {
        if (request.getAttribute(RESPONSE) instanceof BufferedResponse buffered) {
            buffered.incoming.matched(routePattern);
        }
    }

    /**
     * Reports that a web framework is about to write the complete response. Normally, flushing the response prepares
     * the request's work, after which no statement can run. Once this method has been called, flushes are ignored, so
     * the framework can still use the database during cleanup. This does nothing if the request is not in a
     * transaction.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     */
    public static void handlerReturned(ServletRequest request) {
        if (request.getAttribute(RESPONSE) instanceof BufferedResponse buffered) {
            buffered.ignoreFlushes();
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

        // If the filter is installed twice, the first instance hides the transaction header, so the second would run
        // the handler outside the transaction.
        if (request.getAttribute(RESPONSE) != null) {
            throw failRun("ConcordatFilter is installed twice. Remove one [middleware-twice]");
        }

        try {
            Route route = routes.apply(request);
            String method = sentMethod(request);
            IncomingRequest incoming = service.join(route, method, request.getRequestURI(), headers(request));
            if (incoming == null) {
                HttpServletRequest ordinary = hasTransaction(request) ? new WithoutHeader(request) : request;
                service.serveOrdinary(route, method, () -> chain.doFilter(ordinary, response));
            } else {
                serve(request, new BufferedResponse(response, incoming), chain);
            }
        } catch (Service.Answered answered) {
            answer(request, response, answered.reply());
        } catch (IOException | ServletException | RuntimeException e) {
            throw e;
        } catch (Exception e) { // Java infers Exception for a lambda that throws both checked exceptions above.
            throw new ServletException(e);
        }
    }

    /** Runs the handler in the transaction. Then prepares, holds or rolls back its work, and sends the response. */
    private static void serve(HttpServletRequest request, BufferedResponse buffered, FilterChain chain)
            throws Exception {
        request.setAttribute(RESPONSE, buffered);
        buffered.incoming.matched(request.getHttpServletMapping().getPattern());

        try {
            buffered.incoming.run(() -> chain.doFilter(new JoinedRequest(request), buffered));
        } catch (Throwable e) {
            // If the run has already failed, for example because of a deadlock, fail() sends the reason to the caller
            // and returns true. Otherwise, let the container handle the exception.
            if (!buffered.fail()) {
                throw e;
            }
        }
        buffered.release(buffered.getStatus());
    }

    /**
     * Calls {@link Service#stop}. That method needs the application's connection pools, so do not close them until the
     * container has stopped.
     */
    @Override
    public void destroy() {
        service.stop();
    }

    private static IllegalStateException failRun(String message) {
        Refusals.failRun(message);
        return new IllegalStateException(message);
    }

    /**
     * Hides the transaction header. If a handler copied it to an outgoing request, the next service would join the
     * transaction, but nothing would collect its receipts, so its work would never commit.
     */
    private static class WithoutHeader extends HttpServletRequestWrapper {
        WithoutHeader(HttpServletRequest request) {
            super(request);
        }

        @Override
        public String getHeader(String name) {
            return OutgoingCall.TRANSACTION.equalsIgnoreCase(name) ? null : super.getHeader(name);
        }

        @Override
        public Enumeration<String> getHeaders(String name) {
            return OutgoingCall.TRANSACTION.equalsIgnoreCase(name)
                    ? Collections.emptyEnumeration()
                    : super.getHeaders(name);
        }

        @Override
        public Enumeration<String> getHeaderNames() {
            List<String> names = Collections.list(super.getHeaderNames());
            names.removeIf(OutgoingCall.TRANSACTION::equalsIgnoreCase);
            return Collections.enumeration(names);
        }
    }

    /** The request as a handler in a transaction sees it. */
    private static final class JoinedRequest extends WithoutHeader {
        JoinedRequest(HttpServletRequest request) {
            super(request);
        }

        /** Rejects asynchronous processing, because the filter would return before the handler's work is done. */
        @Override
        public AsyncContext startAsync() {
            throw failRun(
                    "an asynchronous or streaming response cannot take part in a transaction, and work on its other"
                            + " thread may have committed outside the transaction. Do the work on the handler's thread,"
                            + " and return the result [streamed-response]");
        }

        @Override
        public AsyncContext startAsync(ServletRequest req, ServletResponse res) {
            return startAsync();
        }
    }
}
