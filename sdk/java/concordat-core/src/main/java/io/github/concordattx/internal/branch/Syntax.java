package io.github.concordattx.internal.branch;

/** The rules by which a database reads quotes, comments and keywords. Only the scanner tells them apart. */
public enum Syntax {
    POSTGRES,
    MYSQL
}
