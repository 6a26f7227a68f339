package io.github.concordattx.internal.wire;

import io.github.concordattx.internal.support.ErrorNames;

/** Says why a service cannot accept a Concordat-Transaction header, with advice for the sender. */
@SuppressWarnings("serial")
public final class InvalidHeader extends IllegalArgumentException {
    public final String name;
    public final String text;

    InvalidHeader(String name, String text) {
        super(ErrorNames.message(name, text));
        this.name = name;
        this.text = text;
    }
}
