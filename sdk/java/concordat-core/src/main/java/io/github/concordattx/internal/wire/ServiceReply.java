package io.github.concordattx.internal.wire;

/** What a server must send. {@code IncomingRequest.Reply} is its public form, and explains it. */
public record ServiceReply(String receipts, int status, String text) {}
