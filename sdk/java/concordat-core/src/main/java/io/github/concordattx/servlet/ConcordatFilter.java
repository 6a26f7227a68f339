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
 * Makes an application a service: a request with a verified transaction header takes part in that transaction. The
 * filter buffers the response, and prepares the request's work before the first byte is sent. A request without the
 * header runs as {@link Concordat#local local} work. Install the filter after authentication, and {@link
 * #beforeSecurity} before it.
 */
public final class ConcordatFilter implements Filter {
    private static final String RESPONSE = BufferedResponse.class.getName();

    private final Service service;
    private final Function<HttpServletRequest, Route> routes;

    /** Uses {@link Route#DEFAULT} for every request. */
    public ConcordatFilter(Service service) {
        this(service, request -> Route.DEFAULT);
    }

    /** Creates a filter that asks a function for the options of each request. */
    public ConcordatFilter(Service service, Function<HttpServletRequest, Route> routes) {
        this.service = Objects.requireNonNull(service, "service");
        this.routes = Objects.requireNonNull(routes, "routes");
    }

    /**
     * Returns a filter to install before security, CORS and CSRF filters. It answers only the signed OPTIONS request that
     * ends a held transaction, which they might reject. It runs no handler, and passes every other request on.
     */
    public static Filter beforeSecurity(Service service) {
        return (req, res, chain) -> {
            if (req.getDispatcherType() == DispatcherType.REQUEST && req instanceof HttpServletRequest request) {
                try {
                    service.endHold(request.getMethod(), headers(request));
                } catch (Service.Answered answered) {
                    answer(request, (HttpServletResponse) res, answered.reply());
                    return;
                }
            }
            chain.doFilter(req, res);
        };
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
     */
    public static void handlerFailed(ServletRequest request, Throwable error) {
        if (request.getAttribute(RESPONSE) instanceof BufferedResponse buffered) {
            buffered.incoming.handlerFailed(error);
        }
    }

    /**
     * Reports that a web framework is about to write a complete response. Its flush then does not end the request, so
     * the framework can still use the database while it cleans up. Without a transaction it does nothing.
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

        try {
            IncomingRequest incoming = service.join(routes.apply(request), request.getMethod(), headers(request));
            if (incoming == null) {
                Concordat.local(() -> chain.doFilter(request, response));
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
