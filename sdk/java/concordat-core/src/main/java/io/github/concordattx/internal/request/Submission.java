package io.github.concordattx.internal.request;

import java.util.Arrays;
import java.util.List;
import java.util.stream.Stream;

/**
 * The stack of a thread at the moment when it handed a task over. It is read only if the task attempts more than a plain
 * read, to find out whether that work really is the run's.
 */
final class Submission {
    /** A stack trace is decoded only on demand. */
    private final Throwable stack = new Throwable();
    /** The submission of the task that made this one, or null if the run's own thread made it. */
    private final Submission earlier;

    private final int depth;

    Submission(Submission earlier) {
        // A task that resubmits itself must not build an endless chain. The run's own submission is always kept.
        this.earlier = earlier != null && earlier.depth >= 8 ? earlier.earlier : earlier;
        depth = this.earlier == null ? 0 : this.earlier.depth + 1;
    }

    /** A run may be the first to use a lazy bean or a class, but a worker that they start is not the run's. */
    boolean wasMadeByInitializer() {
        return frames().anyMatch(frame -> frame.getMethodName().equals("<clinit>")
                || (frame.getMethodName().equals("doCreateBean")
                        && frame.getClassName().startsWith("org.springframework.")));
    }

    /** Returns whether the task was submitted for a subscriber of a future or stream, who may be another request. */
    boolean wasMadeForSubscriber() {
        return frames().anyMatch(frame -> TaskStack.notifiesSubscribers(frame.getClassName(), frame::getMethodName));
    }

    /** Returns whether a method that creates the closure took part in the submission. */
    boolean involves(TaskOrigin origin) {
        return frames().anyMatch(frame -> origin.sites.stream().anyMatch(site -> site.isIn(frame)));
    }

    /** Returns the place in the application's code at which the run handed the first task over. */
    @Override
    public String toString() {
        if (earlier != null) {
            return earlier.toString();
        }
        return ownFrames().stream()
                .filter(frame -> !TaskStack.isInfrastructure(frame.getClassName()) && frame.getLineNumber() > 0)
                .findFirst()
                .map(StackTraceElement::toString)
                .orElse("an unknown place");
    }

    private Stream<StackTraceElement> frames() {
        return Stream.iterate(this, each -> each != null, each -> each.earlier)
                .flatMap(each -> each.ownFrames().stream());
    }

    /** Leaves out the frames that precede the run or the task, such as the initializer that began the run. */
    private List<StackTraceElement> ownFrames() {
        return Arrays.stream(stack.getStackTrace())
                .takeWhile(frame -> !RunThread.isMethod(frame, Context.class, "call"))
                .toList();
    }
}
