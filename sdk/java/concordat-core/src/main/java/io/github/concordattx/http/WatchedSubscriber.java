package io.github.concordattx.http;

import io.github.concordattx.OutgoingCall;
import java.net.http.HttpResponse.BodySubscriber;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;

/**
 * Notifies the {@link OutgoingCall} of any error that occurs while its response body is being read. With a streaming
 * body handler, such an error occurs after the library has accepted the service's receipts. The application then
 * considers the call failed, so the library must prevent the service's writes from committing.
 */
final class WatchedSubscriber<T> implements BodySubscriber<T> {
    private final BodySubscriber<T> target;
    private final OutgoingCall call;
    private volatile boolean cancelled;

    WatchedSubscriber(BodySubscriber<T> target, OutgoingCall call) {
        this.target = target;
        this.call = call;
    }

    @Override
    public CompletionStage<T> getBody() {
        return target.getBody();
    }

    @Override
    public void onSubscribe(Flow.Subscription subscription) {
        target.onSubscribe(new Flow.Subscription() {
            @Override
            public void request(long count) {
                subscription.request(count);
            }

            @Override
            public void cancel() {
                cancelled = true;
                subscription.cancel();
            }
        });
    }

    @Override
    public void onNext(List<ByteBuffer> buffers) {
        target.onNext(buffers);
    }

    @Override
    public void onError(Throwable error) {
        // Ignore the error that the client signals when the application deliberately closes the body early.
        if (!cancelled) {
            call.bodyFailed(error);
        }
        target.onError(error);
    }

    @Override
    public void onComplete() {
        target.onComplete();
    }
}
