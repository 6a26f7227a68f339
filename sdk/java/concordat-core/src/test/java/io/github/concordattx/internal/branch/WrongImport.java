package io.github.concordattx.internal.branch;

import io.github.concordattx.Concordat;
import io.github.concordattx.internal.request.Request;

/** Knows a later part and the public face, so that {@code PartsTest} can show that its rule finds both. */
public record WrongImport(Request request, Concordat client) {}
