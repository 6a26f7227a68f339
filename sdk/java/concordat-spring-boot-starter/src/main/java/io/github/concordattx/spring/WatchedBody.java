package io.github.concordattx.spring;

import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Transport;
import io.github.concordattx.Work;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;

/**
 * Wraps a response body, and reports read errors and truncation to its {@link OutgoingCall}.
 *
 * <p>By the time the application reads the body, the library has already accepted the service's receipts. If reading
 * fails, however, the application considers the call failed, so the service's writes must not commit.
 */
final class WatchedBody extends InputStream {
    private final InputStream body;
    private final OutgoingCall call;
    /** The number of bytes still expected according to Content-Length. Zero or negative if the length is unknown. */
    private long missing;

    private volatile boolean closed;

    WatchedBody(InputStream body, OutgoingCall call, String method, Transport.Headers headers) {
        this.body = body;
        this.call = call;

        // The client may decompress the body, which changes its length.
        String length = String.join(",", headers.values("Content-Length"));
        boolean describesStream =
                !method.equals("HEAD") && headers.values("Content-Encoding").isEmpty();
        missing = describesStream && length.matches("[0-9]{1,18}") ? Long.parseLong(length) : 0;
    }

    @Override
    public int read() throws IOException {
        byte[] one = new byte[1];
        return readNBytes(one, 0, 1) == 1 ? Byte.toUnsignedInt(one[0]) : -1;
    }

    @Override
    public int read(byte[] buffer, int offset, int length) throws IOException {
        int count = watch(() -> body.read(buffer, offset, length));
        if (count >= 0) {
            missing -= count;
        } else if (missing > 0) {
            // HttpURLConnection reports truncation as a normal end of stream, but the application's parser will fail.
            report(new EOFException("the last " + missing + " bytes are missing"));
        }
        return count;
    }

    @Override
    public int available() throws IOException {
        return watch(body::available);
    }

    @Override
    public void close() throws IOException {
        closed = true;
        body.close();
    }

    private int watch(Work<Integer, IOException> method) throws IOException {
        try {
            return method.call();
        } catch (IOException | RuntimeException e) {
            report(e);
            throw e;
        }
    }

    private void report(Exception error) {
        if (!closed) {
            call.bodyFailed(error);
        }
    }
}
