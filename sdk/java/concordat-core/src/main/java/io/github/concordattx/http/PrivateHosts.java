package io.github.concordattx.http;

import java.math.BigInteger;
import java.net.Inet4Address;
import java.net.Inet6Address;
import java.net.InetAddress;
import java.nio.ByteBuffer;
import java.util.regex.Pattern;

/** Recognizes hosts that cannot be public, from their text alone. */
final class PrivateHosts {
    private static final String NUMBER = "(?:\\d+|0x[\\da-f]*)";
    private static final Pattern ENDS_IN_NUMBER = Pattern.compile("(?:.*\\.)?" + NUMBER + "\\.?");
    private static final Pattern IPV4 = Pattern.compile(NUMBER + "(?:\\.(?:" + NUMBER + ")){0,3}\\.?");
    private static final Pattern NAME =
            Pattern.compile("[\\w-]+|(?:[\\w.-]+\\.)?(?:localhost|local|internal|svc|home\\.arpa|test|invalid)\\.?");

    private PrivateHosts() {}

    /** Takes a host in lower case, with the brackets of an IPv6 address. */
    static boolean includes(String scheme, String host) {
        if (scheme.endsWith("+unix")) {
            return true;
        }

        try {
            if (host.startsWith("[")) {
                return includes(Inet6Address.ofLiteral(host.replaceFirst("%.*]", "]")));
            }
            if (ENDS_IN_NUMBER.matcher(host).matches()) {
                // Resolvers disagree about whether a leading zero means octal.
                return includes(parseIpv4(host, 8)) && includes(parseIpv4(host, 10));
            }
        } catch (IllegalArgumentException _) {
            return false;
        }
        return NAME.matcher(host).matches();
    }

    /** The JDK has already converted an IPv4-mapped address to IPv4. */
    private static boolean includes(InetAddress address) {
        if (address instanceof Inet4Address) {
            return includes(
                    Integer.toUnsignedLong(ByteBuffer.wrap(address.getAddress()).getInt()));
        }
        return address.isAnyLocalAddress() || address.isLoopbackAddress() || (address.getAddress()[0] & 0xfe) == 0xfc;
    }

    private static boolean includes(long ipv4) {
        long second = (ipv4 >> 16) & 0xff;
        return switch ((int) (ipv4 >> 24)) {
            case 0 -> ipv4 == 0;
            case 10, 127 -> true;
            case 100 -> second >= 64 && second < 128;
            case 172 -> second >= 16 && second < 32;
            case 192 -> second == 168;
            default -> false;
        };
    }

    /** Reads one to four numbers, of which the last fills the remaining bytes, as in 127.1. */
    private static long parseIpv4(String host, int baseAfterZero) {
        if (!IPV4.matcher(host).matches()) {
            throw new IllegalArgumentException(host);
        }

        String[] parts = host.replaceFirst("\\.$", "").split("\\.", -1);
        long address = 0;
        for (int i = 0; i < parts.length; i++) {
            BigInteger number = parts[i].startsWith("0x")
                    ? new BigInteger("0" + parts[i].substring(2), 16)
                    : new BigInteger(parts[i], parts[i].startsWith("0") ? baseAfterZero : 10);
            int bits = i == parts.length - 1 ? 32 - 8 * i : 8;
            if (number.bitLength() > bits) {
                throw new IllegalArgumentException(host);
            }
            address = (address << bits) | number.longValue();
        }
        return address;
    }
}
