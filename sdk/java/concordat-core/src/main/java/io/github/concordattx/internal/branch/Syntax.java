package io.github.concordattx.internal.branch;

/** A database's lexical rules for quotes, comments and keywords. Only the SQL scanner depends on these. */
public enum Syntax {
    POSTGRES,
    MYSQL
}
