package io.github.concordattx.internal.caller;

import io.github.concordattx.Outcome;
import io.github.concordattx.Result;
import io.github.concordattx.Work;
import java.util.Map;

/** Runs a client's transactions and determines their outcome, either through a cluster or in test mode. */
public interface Coordinator {
    <T, E extends Throwable> Result<T> call(Options options, Work<T, E> function) throws E;

    Result<Map<String, String>> submit(Options options, Map<String, String> payloads);

    Outcome get(String id);
}
