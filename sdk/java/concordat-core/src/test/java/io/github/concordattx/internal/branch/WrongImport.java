package io.github.concordattx.internal.branch;

import io.github.concordattx.Concordat;
import io.github.concordattx.internal.request.Request;

/** Deliberately imports a higher layer and the public facade, to prove that {@code PartsTest} detects both. */
public record WrongImport(Request request, Concordat client) {}
