package io.github.concordattx.internal.wire;

/** The response that a server must send. See its public counterpart, {@code IncomingRequest.Reply}. */
public record ServiceReply(String receipts, int status, String text) {}
