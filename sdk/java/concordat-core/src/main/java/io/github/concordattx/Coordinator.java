package io.github.concordattx;

import java.util.Map;

/** What decides the transactions of a client: a cluster, or the test mode. */
interface Coordinator {
    <T, E extends Throwable> Result<T> call(Transaction.Options options, Work<T, E> function) throws E;

    Result<Map<String, String>> submit(Transaction.Options options, Map<String, String> payloads);

    Outcome get(String id);
}
