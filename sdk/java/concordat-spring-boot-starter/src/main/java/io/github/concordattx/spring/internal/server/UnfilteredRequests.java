package io.github.concordattx.spring.internal.server;

import io.github.concordattx.Concordat;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.Refusals;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.core.PriorityOrdered;
import org.springframework.web.servlet.AsyncHandlerInterceptor;
import org.springframework.web.servlet.HandlerAdapter;
import org.springframework.web.servlet.HandlerMapping;
import org.springframework.web.servlet.ModelAndView;

/**
 * Surveys the requests that have passed no servlet filter, as with {@code MockMvcTester.from(context)}. An interceptor
 * begins and ends each run, because only it sees the final status. It cannot enclose the handler, so an adapter does.
 */
final class UnfilteredRequests {
    private static final String INCOMING = UnfilteredRequests.class.getName();

    private UnfilteredRequests() {}

    record Interceptor(Service service, Function<HttpServletRequest, Route> routes) implements AsyncHandlerInterceptor {
        @Override
        public boolean preHandle(HttpServletRequest request, HttpServletResponse response, Object handler)
                throws Service.Answered {
            if (request.getDispatcherType() != DispatcherType.REQUEST || Concordat.inTransaction()) {
                return true;
            }

            IncomingRequest incoming =
                    service.join(routes.apply(request), request.getMethod(), request.getRequestURI(), _ -> List.of());
            if (incoming != null
                    && request.getAttribute(HandlerMapping.BEST_MATCHING_PATTERN_ATTRIBUTE) instanceof String pattern) {
                incoming.matched(pattern);
            }
            request.setAttribute(INCOMING, incoming);
            return true;
        }

        @Override
        public void afterCompletion(
                HttpServletRequest request, HttpServletResponse response, Object handler, Exception unhandled)
                throws IOException {
            if (request.getAttribute(INCOMING) instanceof IncomingRequest incoming) {
                request.removeAttribute(INCOMING);
                IncomingRequest.Reply reply = incoming.finish(unhandled == null ? response.getStatus() : 0);
                if (reply.text() != null && !response.isCommitted()) {
                    response.sendError(reply.status(), reply.text());
                }
            }
        }

        @Override
        public void afterConcurrentHandlingStarted(
                HttpServletRequest request, HttpServletResponse response, Object handler) throws IOException {
            if (request.getAttribute(INCOMING) instanceof IncomingRequest incoming) {
                incoming.run(() -> Refusals.failRun(
                        "an asynchronous or streaming response cannot take part in a transaction. Do the work on the"
                                + " handler's thread, and return the result [streamed-response]"));
            }
            afterCompletion(request, response, handler, null);
        }
    }

    /** Precedes the application's adapters, and calls the one that Spring would have chosen. */
    record Adapter(ObjectProvider<HandlerAdapter> adapters) implements HandlerAdapter, PriorityOrdered {
        @Override
        public int getOrder() {
            return HIGHEST_PRECEDENCE;
        }

        private Optional<HandlerAdapter> adapterOf(Object handler) {
            return adapters.orderedStream()
                    .filter(other -> !(other instanceof Adapter) && other.supports(handler))
                    .findFirst();
        }

        @Override
        public boolean supports(Object handler) {
            return adapterOf(handler).isPresent();
        }

        @Override
        public ModelAndView handle(HttpServletRequest request, HttpServletResponse response, Object handler)
                throws Exception {
            HandlerAdapter adapter = adapterOf(handler).orElseThrow();
            if (!(request.getAttribute(INCOMING) instanceof IncomingRequest incoming)) {
                return adapter.handle(request, response, handler);
            }

            AtomicReference<ModelAndView> result = new AtomicReference<>();
            incoming.run(() -> result.set(adapter.handle(request, response, handler)));
            return result.get();
        }
    }
}
