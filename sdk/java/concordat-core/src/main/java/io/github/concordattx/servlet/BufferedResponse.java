package io.github.concordattx.servlet;

import io.github.concordattx.Action;
import io.github.concordattx.Concordat;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.OutgoingCall;
import jakarta.servlet.ServletOutputStream;
import jakarta.servlet.WriteListener;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpServletResponseWrapper;
import java.io.ByteArrayOutputStream;
import java.io.CharArrayWriter;
import java.io.IOException;
import java.io.PrintWriter;
import java.io.Writer;
import java.nio.charset.StandardCharsets;

/**
 * Buffers a servlet response until the request is <em>finished</em>, meaning that its database work has been prepared,
 * rolled back, or kept open in a hold. Buffering is necessary because the receipts for that work are sent in a header,
 * ahead of the body (rule L2 in docs/design/libraries/request.md). If the handler flushes the response or writes more
 * than 1 MiB, the request is finished immediately, without waiting for the handler to return.
 */
final class BufferedResponse extends HttpServletResponseWrapper {
    private static final int LIMIT = 1 << 20;

    private final HttpServletResponse response;
    final IncomingRequest incoming;
    private final ByteArrayOutputStream bytes = new ByteArrayOutputStream();
    private final CharArrayWriter chars = new CharArrayWriter();
    private ServletOutputStream stream;
    private PrintWriter writer;
    /** The result of finishing the request, or null while the response is still being buffered. */
    private IncomingRequest.Reply reply;
    /** Whether an error response has replaced the handler's response. If so, the handler's output is discarded. */
    private boolean replaced;

    private boolean ignoresFlushes;

    BufferedResponse(HttpServletResponse response, IncomingRequest incoming) {
        super(response);
        this.response = response;
        this.incoming = incoming;
    }

    /** Sends a plain-text response that the library generated in place of the handler's. */
    static void sendReply(HttpServletResponse response, IncomingRequest.Reply reply) throws IOException {
        if (reply.receipts() != null) {
            setReceipts(response, reply);
        }

        byte[] body = ("concordat: " + reply.text() + "\n").getBytes(StandardCharsets.UTF_8);
        response.setStatus(reply.status());
        response.setContentType("text/plain;charset=UTF-8");
        response.setContentLength(body.length);
        response.getOutputStream().write(body);
    }

    /** Sets the receipts header and disables caching, because the response may contain data that never commits. */
    private static void setReceipts(HttpServletResponse response, IncomingRequest.Reply reply) {
        response.setHeader(OutgoingCall.RECEIPTS, reply.receipts());
        response.setHeader("Cache-Control", "no-store");
    }

    /**
     * Stops flushes from finishing the request. This is called when the handler returns, because the framework may
     * flush the response before it has finished using the database.
     */
    void ignoreFlushes() {
        ignoresFlushes = true;
    }

    /** Finishes the request and sends the buffered output. Returns whether the handler may write more. */
    boolean release(int status) throws IOException {
        if (reply == null) {
            // gRPC and gRPC-Web use HTTP status 200 even for failures, so check grpc-status too.
            String grpcStatus = getHeader("grpc-status");
            finish(grpcStatus == null || grpcStatus.equals("0") ? status : SC_INTERNAL_SERVER_ERROR);

            if (bytes.size() > 0) {
                writeThrough(() -> bytes.writeTo(response.getOutputStream()));
            } else if (chars.size() > 0) {
                writeThrough(() -> chars.writeTo(response.getWriter()));
            }
        }
        return !replaced;
    }

    /** Finishes the request after an exception. Returns whether the library sent its own error response. */
    boolean fail() throws IOException {
        if (reply == null) {
            finish(0);
        }
        return replaced;
    }

    /**
     * Prepares, holds or rolls back the work. A status of 0 means that the handler threw without responding. If the
     * handler reported success but its work cannot commit, the library's error replaces the response.
     */
    private void finish(int status) throws IOException {
        reply = incoming.finish(status);
        replaced = reply.text() != null;
        if (replaced) {
            discard();
            response.reset();
            writeThrough(() -> sendReply(response, reply));
        } else {
            setReceipts(response, reply);
        }
    }

    private void flushWith(Action<IOException> output) throws IOException {
        if (reply != null || !ignoresFlushes) {
            send(getStatus(), output);
        }
    }

    /**
     * Writes to the real response as outside work. When the response headers are sent, an outer filter may do work of
     * its own, such as saving the HTTP session. That work is not part of the run.
     */
    private static void writeThrough(Action<IOException> output) throws IOException {
        Concordat.outside(output);
    }

    /** Sends the response before the handler has returned. */
    private void send(int status, Action<IOException> output) throws IOException {
        if (release(status)) {
            writeThrough(output);
        }
    }

    /** Runs {@code buffer} if the data fits in the buffer. Otherwise, finishes the request and runs {@code output}. */
    private void write(int length, Action<IOException> buffer, Action<IOException> output) throws IOException {
        if (reply == null && (long) bytes.size() + chars.size() + length <= LIMIT) {
            buffer.run();
        } else {
            send(getStatus(), output);
        }
    }

    @Override
    public void flushBuffer() throws IOException {
        flushWith(response::flushBuffer);
    }

    @Override
    public void sendError(int status) throws IOException {
        sendError(status, null);
    }

    @Override
    public void sendError(int status, String message) throws IOException {
        discard();
        send(status, () -> response.sendError(status, message));
    }

    @Override
    public void sendRedirect(String location) throws IOException {
        discard();
        send(SC_FOUND, () -> response.sendRedirect(location));
    }

    @Override
    public void sendRedirect(String location, int status) throws IOException {
        sendRedirect(location, status, true);
    }

    @Override
    public void sendRedirect(String location, boolean clear) throws IOException {
        sendRedirect(location, SC_FOUND, clear);
    }

    @Override
    public void sendRedirect(String location, int status, boolean clear) throws IOException {
        if (clear) {
            discard();
        }
        send(status, () -> response.sendRedirect(location, status, clear));
    }

    private void discard() {
        bytes.reset();
        chars.reset();
    }

    @Override
    public void resetBuffer() {
        discard();
        response.resetBuffer();
    }

    @Override
    public void reset() {
        discard();
        response.reset();
        stream = null;
        writer = null;
        if (reply != null) {
            setReceipts(response, reply);
        }
    }

    @Override
    public ServletOutputStream getOutputStream() throws IOException {
        if (stream == null) {
            stream = new BodyStream(response.getOutputStream());
        }
        return stream;
    }

    @Override
    public PrintWriter getWriter() throws IOException {
        if (writer == null) {
            writer = new PrintWriter(replaced ? Writer.nullWriter() : new BodyWriter(response.getWriter()));
        }
        return writer;
    }

    private final class BodyStream extends ServletOutputStream {
        private final ServletOutputStream out;

        BodyStream(ServletOutputStream out) {
            this.out = out;
        }

        @Override
        public void write(int b) throws IOException {
            write(new byte[] {(byte) b}, 0, 1);
        }

        @Override
        public void write(byte[] b, int offset, int length) throws IOException {
            BufferedResponse.this.write(
                    length, () -> bytes.write(b, offset, length), () -> out.write(b, offset, length));
        }

        @Override
        public void flush() throws IOException {
            flushWith(out::flush);
        }

        @Override
        public void close() throws IOException {
            flushWith(out::close);
        }

        @Override
        public boolean isReady() {
            return out.isReady();
        }

        @Override
        public void setWriteListener(WriteListener listener) {
            out.setWriteListener(listener);
        }
    }

    private final class BodyWriter extends Writer {
        private final Writer out;

        BodyWriter(Writer out) {
            this.out = out;
        }

        @Override
        public void write(char[] c, int offset, int length) throws IOException {
            BufferedResponse.this.write(
                    length, () -> chars.write(c, offset, length), () -> out.write(c, offset, length));
        }

        @Override
        public void flush() throws IOException {
            flushWith(out::flush);
        }

        @Override
        public void close() throws IOException {
            flushWith(out::close);
        }
    }
}
