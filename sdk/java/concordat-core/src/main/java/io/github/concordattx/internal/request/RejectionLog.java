package io.github.concordattx.internal.request;

import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.Names;
import io.github.concordattx.internal.wire.ResponseHeader;
import java.util.HashSet;
import java.util.Set;
import java.util.function.Consumer;
import java.util.function.LongSupplier;

/**
 * Logs the requests that lack a required transaction (L4), once a minute for each method and path, or those
 * whose transaction is refused.
 *
 * <p>A call that has lost its transaction gets status 400, and callers rarely show that response's body. Anyone can
 * send such requests, so the log is bounded.
 */
final class RejectionLog {
    private static final int MAX_PER_MINUTE = 10;

    private final LongSupplier clock;
    private final Consumer<String> log;
    private final Set<String> logged = new HashSet<>();
    /** When the current minute began. */
    private long since;

    RejectionLog(LongSupplier clock, Consumer<String> log) {
        this.clock = clock;
        this.log = log;
    }

    void add(String method, String path) {
        String route = String.format("%.200s", method + " " + path).replaceAll("[^ -~]", "?");
        if (admit(route)) {
            log.accept(route + " was rejected, because it requires a transaction and has no Concordat-Transaction"
                    + " header. Usually the caller is outside a transaction function, uses a client that is not wrapped"
                    + " for this host, or has lost its context on another thread; or a proxy drops the header. This is"
                    + " logged at most once a minute [transaction-required]");
        }
    }

    /** Logs why the service does not join the transaction that a header names. The header may be forged. */
    void addRefusal(String header, String name, String reason) {
        String claimed = header.split(":", 2)[0];
        String id = Names.isId(claimed) ? claimed : "?";
        if (admit(id)) {
            log.accept(
                    ErrorNames.message(name, "transaction " + id + " is refused: " + ResponseHeader.printable(reason)));
        }
    }

    private synchronized boolean admit(String subject) {
        long now = clock.getAsLong();
        if (logged.isEmpty() || now - since >= 60_000) {
            since = now;
            logged.clear();
        }
        return logged.size() < MAX_PER_MINUTE && logged.add(subject);
    }
}
