package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import feign.Feign;
import feign.InvocationHandlerFactory;
import feign.RequestLine;
import feign.Response;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.TestMode;
import io.github.concordattx.Transaction;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;

/** Uses a fake circuit breaker. The suite in test/sdk covers the same case with Resilience4j. */
class FeignThreadCheckTest {
    interface Stock {
        @RequestLine("POST /take")
        void take();
    }

    private final Transaction transaction = new TestMode().client().transaction();
    private final AtomicInteger sent = new AtomicInteger();
    private final Stock onAnotherThread = withBreaker(task -> new Thread(task).start());

    private Stock withBreaker(Executor executor) {
        InvocationHandlerFactory breaker = (target, methods) -> (proxy, method, args) -> {
            Runnable call = () -> {
                try {
                    methods.get(method).invoke(args);
                } catch (Throwable hidden) {
                    // The fallback reports a success.
                }
            };
            return CompletableFuture.runAsync(call, executor).get();
        };

        return Feign.builder()
                .invocationHandlerFactory(breaker)
                .client((request, options) -> {
                    sent.incrementAndGet();
                    return Response.builder().request(request).status(204).build();
                })
                .addCapability(new ConcordatFeignCapability())
                .target(Stock.class, "http://stock.invalid");
    }

    @Test
    void aCallOnAnotherThreadIsNotSentAndFailsTheRunDespiteTheFallback() {
        assertThatThrownBy(() -> transaction.run(onAnotherThread::take))
                .isInstanceOf(ConcordatException.RollbackOnly.class)
                .hasMessageContaining("disable-thread-pool");
        assertThat(sent).hasValue(0);
    }

    @Test
    void aGuardedTaskCannotEscapeThroughTheBreaker() {
        assertThatThrownBy(
                        () -> transaction.run(() -> CompletableFuture.runAsync(Concordat.guard(onAnotherThread::take))
                                .join()))
                .isInstanceOf(ConcordatException.RollbackOnly.class)
                .hasMessageContaining("Concordat.propagate");
        assertThat(sent).hasValue(0);
    }

    @Test
    void otherCallsAreSent() {
        onAnotherThread.take();
        transaction.run(() -> Concordat.outside(onAnotherThread::take));
        transaction.run(withBreaker(Runnable::run)::take);
        assertThat(sent).hasValue(3);
    }
}
