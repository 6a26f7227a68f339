package io.github.concordattx.servlet;

import io.github.concordattx.Concordat;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.OutgoingCall;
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
 * Makes an application a service: a request with a verified transaction header takes part in that transaction, if its
 * route does. The filter buffers the response, and prepares the request's work before the first byte is sent. A request
 * without the header runs in {@link Concordat#outside}. Install the filter after authentication, and {@link
 * #beforeSecurity} before it.
 */
public final class ConcordatFilter implements Filter {
    private static final String RESPONSE = BufferedResponse.class.getName();

    private final Service service;
    private final Function<HttpServletRequest, Route> routes;

    /**
     * Creates a filter that asks a function for the options of each request.
     *
     * @param routes returns null for a route that takes no part. With {@code request -> Route.ACCEPT}, all routes do
     */
    public ConcordatFilter(Service service, Function<HttpServletRequest, Route> routes) {
        this.service = Objects.requireNonNull(service, "service");
        this.routes = Objects.requireNonNull(routes, "routes");
    }

    /**
     * Returns a filter to install before security, CORS and CSRF filters. It answers only the signed OPTIONS request that
     * ends a held transaction, which they might reject. It runs no handler, and passes every other request on.
     *
     * @param routes those of the constructor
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

    /** Returns the method that the caller has signed. A filter such as Spring's HiddenHttpMethodFilter may show another. */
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
        // The container would reset the connection over a long unread body, and the sender would not try again.
        boolean asksToResend = reply.status() == 421 || reply.status() == 429;
        if (asksToResend) {
            request.getInputStream().transferTo(OutputStream.nullOutputStream());
        }
        BufferedResponse.sendReply(response, reply);
    }

    /**
     * Reports an exception that a web framework has caught, so that the request is rolled back whatever status the
     * framework gives it. Without a transaction it does nothing.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     */
    public static void handlerFailed(ServletRequest request, Throwable error) {
        if (request.getAttribute(RESPONSE) instanceof BufferedResponse buffered) {
            buffered.incoming.handlerFailed(error);
        }
    }

    /**
     * Reports the pattern that a web framework has matched; see {@link IncomingRequest#matched}.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     */
    public static void matched(ServletRequest request, String routePattern) {
        if (request.getAttribute(RESPONSE) instanceof BufferedResponse buffered) {
            buffered.incoming.matched(routePattern);
        }
    }

    /**
     * Reports that a web framework is about to write a complete response. Its flush then does not end the request, so
     * the framework can still use the database while it cleans up. Without a transaction it does nothing.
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

        // The first filter has hidden the header, so this one would run the handler outside the transaction.
        if (request.getAttribute(RESPONSE) != null) {
            throw failRun("ConcordatFilter is installed twice. Remove one");
        }

        try {
            IncomingRequest incoming =
                    service.join(routes.apply(request), sentMethod(request), request.getRequestURI(), headers(request));
            if (incoming == null) {
                HttpServletRequest ordinary = hasTransaction(request) ? new WithoutHeader(request) : request;
                Concordat.outside(() -> chain.doFilter(ordinary, response));
            } else {
                serve(request, new BufferedResponse(response, incoming), chain);
            }
        } catch (Service.Answered answered) {
            answer(request, response, answered.reply());
        } catch (IOException | ServletException | RuntimeException e) {
            throw e;
        } catch (Exception e) { // A lambda with two checked exceptions declares their common superclass.
            throw new ServletException(e);
        }
    }

    private static void serve(HttpServletRequest request, BufferedResponse buffered, FilterChain chain)
            throws Exception {
        request.setAttribute(RESPONSE, buffered);
        buffered.incoming.matched(request.getHttpServletMapping().getPattern());

        try {
            buffered.incoming.run(() -> chain.doFilter(new JoinedRequest(request), buffered));
        } catch (Throwable e) {
            if (!buffered.fail()) {
                throw e;
            }
        }
        buffered.release(buffered.getStatus());
    }

    /** Calls {@link Service#stop}, so close the pools after the container has stopped. */
    @Override
    public void destroy() {
        service.stop();
    }

    private static IllegalStateException failRun(String message) {
        Concordat.setRollbackOnly(message);
        return new IllegalStateException(message);
    }

    /** If a handler passed the header on, as a proxy does, the next service would prepare work that nobody commits. */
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

        /** An asynchronous response would leave the filter before its work is done. */
        @Override
        public AsyncContext startAsync() {
            throw failRun(
                    "an asynchronous or streaming response cannot take part in a transaction, and work on its"
                            + " other thread may have committed alone. Do the work on the handler's thread, and return the result");
        }

        @Override
        public AsyncContext startAsync(ServletRequest req, ServletResponse res) {
            return startAsync();
        }
    }
}
