package io.github.concordattx;

import io.github.concordattx.internal.support.ErrorNames;

/**
 * Lets an adapter refuse an operation that cannot take part in a transaction.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public final class Refusals {
    private Refusals() {}

    /**
     * Works like {@link Concordat#setRollbackOnly}, but gives the error a name of its own.
     *
     * @param message a message that ends with the {@link ConcordatException#errorName name of the error} in brackets
     */
    public static void failRun(String message) {
        ErrorNames.Parts parts = ErrorNames.parse(message);
        Concordat.markRollbackOnly(parts.name(), parts.text());
    }
}
