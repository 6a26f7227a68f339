package io.github.concordattx.internal.support;

/** The library's own log. */
public final class Log {
    public static final System.Logger LOG = System.getLogger("io.github.concordattx");

    private Log() {}
}
