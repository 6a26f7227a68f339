package io.github.concordattx.internal.caller;

import io.github.concordattx.Outcome;
import io.github.concordattx.Result;
import io.github.concordattx.Work;
import java.util.Map;

/** Runs a client's transactions and determines their outcome, either through a cluster or in test mode. */
public interface Coordinator {
    /** Runs a transaction function and commits its work, retrying after conflicts. */
    <T, E extends Throwable> Result<T> call(Options options, Work<T, E> function) throws E;

    /** Commits a transaction that consists only of payloads. Payloads and results are JSON, keyed by participant. */
    Result<Map<String, String>> submit(Options options, Map<String, String> payloads);

    /** Looks up the outcome of an earlier transaction. */
    Outcome get(String id);
}
