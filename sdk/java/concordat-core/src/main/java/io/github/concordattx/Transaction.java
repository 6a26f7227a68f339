package io.github.concordattx;

import io.github.concordattx.internal.caller.Coordinator;
import io.github.concordattx.internal.caller.FunctionNames;
import io.github.concordattx.internal.caller.NestedFunctions;
import io.github.concordattx.internal.caller.Options;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Names;
import io.github.concordattx.internal.wire.Terms;
import java.time.Duration;
import java.util.Map;
import java.util.Objects;

/**
 * The options of a transaction, and the methods that run it. It is immutable, and may be used any number of times.
 *
 * <pre>{@code
 * concordat.transaction().id("order-" + number).run(() -> {
 *     orders.insert(order);
 *     payments.charge(order);
 * });
 * }</pre>
 */
public final class Transaction {
    private final Coordinator coordinator;
    private final Options options;

    Transaction(Coordinator coordinator, Options options) {
        this.coordinator = coordinator;
        this.options = options;
    }

    /**
     * Chooses the id as an idempotency key: the transaction commits at most once, however often it is called.
     *
     * @param id 1 to 48 of {@code [A-Za-z0-9._-]}, not only dots. It must start with the client's id prefix, if its
     *     grant has one
     */
    public Transaction id(String id) {
        return new Transaction(
                coordinator,
                new Options(
                        Names.checkId(id),
                        options.name(),
                        options.timeout(),
                        options.deadline(),
                        options.maxRetries(),
                        options.isolation(),
                        options.hold(),
                        options.onePhaseCommit()));
    }

    /** Limits one run: 1 ms to 60 s, and 10 s by default. A run that exceeds it is rolled back and not retried. */
    public Transaction timeout(Duration limit) {
        return new Transaction(
                coordinator,
                new Options(
                        options.id(),
                        options.name(),
                        Terms.checkTimeout("timeout", limit),
                        options.deadline(),
                        options.maxRetries(),
                        options.isolation(),
                        options.hold(),
                        options.onePhaseCommit()));
    }

    /** Limits all runs together, and the wait for the cluster. The default is 30 s. */
    public Transaction deadline(Duration limit) {
        if (limit.toMillis() < 1) {
            throw new IllegalArgumentException("deadline must be at least 1 ms, not " + limit);
        }
        return new Transaction(
                coordinator,
                new Options(
                        options.id(),
                        options.name(),
                        options.timeout(),
                        limit.toMillis(),
                        options.maxRetries(),
                        options.isolation(),
                        options.hold(),
                        options.onePhaseCommit()));
    }

    /** Limits the retries after a conflict; 0 means one run. By default, only the deadline limits them. */
    public Transaction maxRetries(int limit) {
        if (limit < 0) {
            throw new IllegalArgumentException("maxRetries must be at least 0, not " + limit);
        }
        return new Transaction(
                coordinator,
                new Options(
                        options.id(),
                        options.name(),
                        options.timeout(),
                        options.deadline(),
                        limit,
                        options.isolation(),
                        options.hold(),
                        options.onePhaseCommit()));
    }

    /**
     * Names this kind of transaction, for the console and for traces. The client also learns for each name whether it
     * deadlocks, and then shortens its waits for locks. The default is the place of the function in the source.
     */
    public Transaction name(String name) {
        Objects.requireNonNull(name, "name");
        return new Transaction(
                coordinator,
                new Options(
                        options.id(),
                        name,
                        options.timeout(),
                        options.deadline(),
                        options.maxRetries(),
                        options.isolation(),
                        options.hold(),
                        options.onePhaseCommit()));
    }

    /**
     * Sets the isolation level in the caller's own databases. A service sets that of its {@link Route}.
     *
     * <p>{@link Isolation#SERIALIZABLE} makes the transaction serializable across all its databases, together with all
     * others that ask for it. Every route that it calls must declare that level too.
     * Such a transaction has more conflicts, which are retried, and what the function has read is
     * valid only once the transaction has succeeded. To go on after a failed call, or to call one
     * database twice, it needs {@link #hold}. Payloads, independent calls and read replicas fail with {@link
     * ConcordatException.RollbackOnly}, and so does a nested function that asks for this level in a weaker transaction.
     * docs/guides/isolation.md says what holds.
     */
    public Transaction isolation(Isolation level) {
        Objects.requireNonNull(level, "level");
        return new Transaction(
                coordinator,
                new Options(
                        options.id(),
                        options.name(),
                        options.timeout(),
                        options.deadline(),
                        options.maxRetries(),
                        level,
                        options.hold(),
                        options.onePhaseCommit()));
    }

    /**
     * Lets the function call a service more than once. Each service then keeps its database transaction open between the
     * calls, so that they read their own writes, with the isolation of one local transaction. That costs one more request
     * and a connection in each service until the commit, and parallel calls run one after the other.
     */
    public Transaction hold(boolean on) {
        return new Transaction(
                coordinator,
                new Options(
                        options.id(),
                        options.name(),
                        options.timeout(),
                        options.deadline(),
                        options.maxRetries(),
                        options.isolation(),
                        on,
                        options.onePhaseCommit()));
    }

    /**
     * Lets a run that has used only one wrapped pool commit there directly, without a prepare and without the cluster.
     * That is about twice as fast. It does not apply to a run that has started a call, has a payload, is
     * serializable, or has a chosen {@link #id}; those commit as always. {@link Result#onePhase} tells which way a run has
     * committed. It is off by default, and has no effect on a function that joins a run, or in test mode.
     *
     * <p>Such a run is a local transaction, and gives up what the cluster's record provides:
     *
     * <ul>
     *   <li>{@link Concordat#get}, the console and the list of lost commits omit it.
     *   <li>If the answer to its commit is lost, you get {@link ConcordatException.UnknownOutcome}, and only the data tell
     *       the outcome. Neither {@link Concordat#afterCommit} nor {@link Concordat#afterRollback} runs its callback then.
     *   <li>A former primary that still runs accepts it.
     * </ul>
     */
    public Transaction onePhaseCommit(boolean on) {
        return new Transaction(
                coordinator,
                new Options(
                        options.id(),
                        options.name(),
                        options.timeout(),
                        options.deadline(),
                        options.maxRetries(),
                        options.isolation(),
                        options.hold(),
                        on));
    }

    private Transaction namedAfter(Object function) {
        return options.name() != null ? this : name(FunctionNames.of(function));
    }

    /** Like {@link #call}, for a function that returns nothing. */
    public <E extends Throwable> Result<Void> run(Action<E> function) throws E {
        return namedAfter(function).call(() -> {
            function.run();
            return null;
        });
    }

    /**
     * Runs a function, and commits all that it did in wrapped data sources and through services. If it throws, all is
     * rolled back. <b>After a lock conflict it runs again</b>, so leave other effects to {@link Concordat#afterCommit}.
     *
     * <p>Inside a run, the function joins that run: it cannot choose an id, only its isolation level applies,
     * nothing is committed yet, and if it
     * throws, the run cannot commit.
     *
     * @throws ConcordatException if the transaction did not commit, or its outcome is unknown. It takes precedence
     *     over the function's exception, which is then its cause
     * @throws java.util.concurrent.CancellationException if the thread was interrupted before the commit began
     */
    public <T, E extends Throwable> Result<T> call(Work<T, E> function) throws E {
        Context context = Context.current();
        if (context != null && context.joined()) {
            return NestedFunctions.join(context.request(), options, function);
        }
        return coordinator.call(namedAfter(function).options, function);
    }

    /**
     * Submits a transaction that has only payloads. Repeating it with a chosen id returns the first outcome. It cannot be
     * serializable.
     *
     * @param payloads for each participant, a JSON text
     * @return for each participant that has a result, its JSON text; other bytes become a JSON string in base64
     * @throws ConcordatException if the transaction did not commit, or its outcome is unknown
     * @throws IllegalStateException inside a run
     */
    public Result<Map<String, String>> submit(Map<String, String> payloads) {
        if (Context.currentRequest() != null) {
            throw new IllegalStateException(
                    "Submit inside a run would commit alone: use Concordat.addPayload, or Concordat.outside if it may commit alone");
        }
        if (options.isSerializable()) {
            throw Failure.payloadInSerializable().toException(options.id(), null);
        }
        return coordinator.submit(options, payloads);
    }
}
