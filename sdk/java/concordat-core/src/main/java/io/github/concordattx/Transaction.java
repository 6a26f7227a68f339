package io.github.concordattx;

import io.github.concordattx.internal.caller.Coordinator;
import io.github.concordattx.internal.caller.FunctionNames;
import io.github.concordattx.internal.caller.NestedFunctions;
import io.github.concordattx.internal.caller.Options;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Names;
import io.github.concordattx.internal.wire.Terms;
import java.time.Duration;
import java.util.Map;
import java.util.Objects;

/**
 * Configures and runs a transaction. Instances are immutable and reusable; setting an option returns a copy.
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
     * Sets the transaction id, which acts as an idempotency key: the transaction commits at most once, no matter how
     * often it is invoked.
     *
     * @param id 1 to 48 characters from {@code [A-Za-z0-9._-]}, not all of them dots. If the client is restricted to
     *     an id prefix, the id must start with it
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
                        options.onePhaseCommit(),
                        options.readWaits()));
    }

    /**
     * Sets the time limit for each run, from 1 ms to 60 s. The default is 10 s. A run that exceeds the limit is rolled
     * back and not retried.
     */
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
                        options.onePhaseCommit(),
                        options.readWaits()));
    }

    /**
     * Sets the total time limit, including retries and waiting for the cluster. The default is 30 s. With a longer
     * limit, the transaction also waits through an outage of the cluster, instead of failing after 5 s.
     */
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
                        options.onePhaseCommit(),
                        options.readWaits()));
    }

    /**
     * Lets the function run again after a conflict, up to {@code limit} times. By default it runs only once, because a
     * retry repeats the side effects of the function and of the handlers that it calls. With {@link Integer#MAX_VALUE},
     * the transaction retries until its deadline.
     */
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
                        options.onePhaseCommit(),
                        options.readWaits()));
    }

    /**
     * Sets the name under which the transaction appears in the console and in traces. The client also tracks deadlocks
     * by name, and shortens the lock waits of transactions that tend to deadlock. The default name is the location
     * of the transaction function in the source code; {@link #submit} has none.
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
                        options.onePhaseCommit(),
                        options.readWaits()));
    }

    /**
     * Sets the isolation level in the caller's own databases. A service sets its level on its {@link Route}.
     *
     * <p>{@link Isolation#SERIALIZABLE} makes the transaction serializable across all its databases, with respect to
     * other serializable transactions. Every route that it calls must declare the same level. Expect more conflicts and
     * retries. Wait until the transaction has succeeded before you rely on any values that it read.
     *
     * <p>Enable {@link #hold} if a serializable transaction must continue after a failed call, or use the same database
     * in more than one call.
     *
     * <p>A serializable transaction cannot use payloads, read replicas or calls that are declared independent. If it
     * does, it fails with {@link ConcordatException.RollbackOnly}. The same exception is thrown if a nested function
     * requests this level inside a transaction that is not serializable. See docs/guides/isolation.md for the
     * guarantees.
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
                        options.onePhaseCommit(),
                        options.readWaits()));
    }

    /**
     * Allows the function to call a service more than once. Each service keeps its database transaction open between
     * calls, so later calls see earlier writes and the calls have the isolation of a single database transaction.
     *
     * <p>Each hold costs one extra request to its service, and occupies a database connection there until the commit.
     * If the function makes calls concurrently, they are sent one at a time.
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
                        options.onePhaseCommit(),
                        options.readWaits()));
    }

    /**
     * Allows a run that used only one wrapped pool to commit directly, skipping the prepare and the cluster. This is
     * about twice as fast. A run still uses two-phase commit if it tried to call a service, added a payload, is
     * serializable, or has an explicit {@link #id}. {@link Result#onePhase} reports which protocol was used. The option
     * is off by default, and is ignored for nested functions and in test mode.
     *
     * <p>A one-phase commit is an ordinary database commit, of which the cluster keeps no record. As a result:
     *
     * <ul>
     *   <li>It does not appear in {@link Concordat#get}, the console or the list of lost commits.
     *   <li>If the database's response is lost, you get {@link ConcordatException.UnknownOutcome} and must inspect the
     *       data. Neither {@link Concordat#afterCommit} nor {@link Concordat#afterRollback} callbacks run.
     *   <li>If a former primary is still running after a failover, it can accept the commit, which is then missing from
     *       the new primary.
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
                        on,
                        options.readWaits()));
    }

    /**
     * Sets whether a read on which a write depends waits for the undecided transactions that may have changed its
     * result. The default is true. Turn it off only if the function locks the rows that it decides on, as with SELECT FOR
     * UPDATE. It applies to the caller's own databases; services have {@link Route#readWaits}.
     */
    public Transaction readWaits(boolean on) {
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
                        options.onePhaseCommit(),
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
     * Runs a function and atomically commits its work in wrapped data sources and in the services that it called. If
     * the function throws, everything is rolled back. The function runs again after a conflict only if
     * {@link #maxRetries} allows that. Defer other side effects with {@link Concordat#afterCommit}.
     *
     * <p>If a run is already active, the function joins it and nothing commits until the outermost function returns. A
     * nested function cannot have its own id, and all other options except {@link #isolation} are ignored. If a nested
     * function throws, the run cannot commit.
     *
     * @throws ConcordatException if the transaction did not commit, or its outcome is unknown. If the function also
     *     threw an exception, that exception becomes the cause
     * @throws java.util.concurrent.CancellationException if the thread was interrupted before the commit began
     */
    public <T, E extends Throwable> Result<T> call(Work<T, E> function) throws E {
        Request request = Context.currentRequest();
        if (request != null) {
            return NestedFunctions.join(request, options, function);
        }
        return coordinator.call(namedAfter(function).options, function);
    }

    /**
     * Submits a transaction that consists only of payloads. Resubmitting with the same {@link #id} returns the original
     * outcome. The transaction cannot be serializable.
     *
     * @param payloads a JSON document for each participant
     * @return the JSON result of each participant that produced one. A result that is not JSON is returned as a
     *     base64-encoded JSON string
     * @throws ConcordatException if the transaction did not commit, or its outcome is unknown
     * @throws IllegalStateException if called inside a run
     */
    public Result<Map<String, String>> submit(Map<String, String> payloads) {
        if (Context.currentRequest() != null) {
            throw new IllegalStateException(ErrorNames.message(
                    "wrong-context",
                    "Submit inside a run would commit independently: use Concordat.addPayload, or Concordat.outside if"
                            + " it may commit independently"));
        }
        if (options.isSerializable()) {
            throw Failure.payloadInSerializable().toException(options.id(), null);
        }
        return coordinator.submit(options, payloads);
    }
}
