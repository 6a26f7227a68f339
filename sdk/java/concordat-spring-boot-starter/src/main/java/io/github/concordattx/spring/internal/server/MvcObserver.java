package io.github.concordattx.spring.internal.server;

import io.github.concordattx.Concordat;
import io.github.concordattx.servlet.ConcordatFilter;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import org.springframework.core.MethodParameter;
import org.springframework.core.PriorityOrdered;
import org.springframework.http.MediaType;
import org.springframework.http.converter.HttpMessageConverter;
import org.springframework.http.server.ServerHttpRequest;
import org.springframework.http.server.ServerHttpResponse;
import org.springframework.http.server.ServletServerHttpRequest;
import org.springframework.web.bind.annotation.ControllerAdvice;
import org.springframework.web.servlet.HandlerExceptionResolver;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.servlet.mvc.method.annotation.ResponseBodyAdvice;

/**
 * Tells the filter whether a controller returned or threw an exception, which the response alone does not reveal. It
 * never modifies the response.
 *
 * <p>An {@code @ExceptionHandler} can turn an exception into status 200, for example. Without this observer, {@code
 * ConcordatFilter} would then prepare the failed controller's partial work.
 */
@ControllerAdvice
final class MvcObserver implements HandlerExceptionResolver, ResponseBodyAdvice<Object>, PriorityOrdered {
    /** Runs first, to see an exception before an {@code @ExceptionHandler} turns it into a successful response. */
    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    @Override
    public ModelAndView resolveException(
            HttpServletRequest request, HttpServletResponse response, Object handler, Exception error) {
        ConcordatFilter.handlerFailed(request, error);
        return null;
    }

    @Override
    public boolean supports(MethodParameter returnType, Class<? extends HttpMessageConverter<?>> converter) {
        return Concordat.inTransaction();
    }

    @Override
    public Object beforeBodyWrite(
            Object body,
            MethodParameter returnType,
            MediaType contentType,
            Class<? extends HttpMessageConverter<?>> converter,
            ServerHttpRequest request,
            ServerHttpResponse response) {
        if (request instanceof ServletServerHttpRequest servlet) {
            ConcordatFilter.handlerReturned(servlet.getServletRequest());
        }
        return body;
    }
}
