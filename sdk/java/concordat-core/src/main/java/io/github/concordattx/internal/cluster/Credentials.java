package io.github.concordattx.internal.cluster;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.cert.CertPathBuilderException;
import java.security.cert.CertPathValidatorException;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.PKIXReason;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/**
 * A client's TLS credentials as PEM text. {@code identity} contains the client's certificates and key, and
 * {@code authorities} contains the CAs that it trusts. Either may be empty.
 */
record Credentials(String identity, String authorities) {
    private static final Pattern BLOCK = Pattern.compile("-----BEGIN ([A-Z ]+)-----([^-]*)-----END \\1-----");
    /** Matches {@code spiffe://DOMAIN/ROLE/NAME}. DOMAIN may contain slashes. */
    private static final Pattern IDENTITY = Pattern.compile("spiffe://(?<domain>.+)/(?<role>[^/]+)/[^/]+");
    /** The X.509 type code for a subject alternative name that is a URI. */
    private static final int URI_NAME = 6;

    /** Reads the files. Either path may be null. */
    static Credentials read(Path credentials, Path ca) throws IOException {
        checkPath("credentials", credentials);
        checkPath("CAs", ca);

        String identity = "";
        String authorities = "";
        if (credentials != null && Files.isDirectory(credentials)) {
            identity = readPem(credentials.resolve("tls.crt")) + readPem(credentials.resolve("tls.key"));
            authorities = ca != null ? "" : readPem(credentials.resolve("ca.crt"));
        } else if (credentials != null) {
            identity = readPem(credentials);
            authorities = identity;
        }
        return new Credentials(identity, ca != null ? readPem(ca) : authorities);
    }

    /** Reads a file in ISO 8859-1, which accepts any bytes around the blocks. */
    private static String readPem(Path file) throws IOException {
        String text = Files.readString(file, StandardCharsets.ISO_8859_1);
        if (text.startsWith("\377\376") || text.startsWith("\376\377")) {
            throw new IOException(file + " is encoded in UTF-16; save it as UTF-8");
        }
        return text;
    }

    /** A path that leads nowhere may be the file's content, so the error leaves it out. */
    private static void checkPath(String what, Path path) throws IOException {
        if (path != null && !Files.exists(path)) {
            throw new IOException("cannot find the " + what + "; the path is not shown, because it may be a secret");
        }
    }

    SSLContext toContext() throws GeneralSecurityException, IOException {
        char[] password = {};
        KeyStore keys = emptyStore();
        if (!identity.isEmpty()) {
            keys.setKeyEntry("client", key(), password, certificates(identity).toArray(X509Certificate[]::new));
        }
        KeyManagerFactory keyManagers = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        keyManagers.init(keys, password);

        // If the credentials file has no CA, or no file was given, fall back to the JVM's trust store.
        KeyStore trusted = emptyStore();
        for (X509Certificate certificate : trustedAuthorities()) {
            trusted.setCertificateEntry("ca" + trusted.size(), certificate);
        }
        if (trusted.size() == 0 && !authorities.equals(identity)) {
            throw new CertificateException("the CA file contains no CA certificate");
        }
        TrustManagerFactory trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(trusted.size() == 0 ? null : trusted);

        SSLContext context = SSLContext.getInstance("TLS");
        TrustManager nodes = new OnlyNodes((X509TrustManager) trust.getTrustManagers()[0], domain());
        context.init(keyManagers.getKeyManagers(), new TrustManager[] {nodes}, null);
        return context;
    }

    /**
     * Returns the CAs with a SPIFFE ID or, if there are none, all CAs. The file of a cluster with a subordinate CA also
     * has the CAs above that one, which sign the certificates of unrelated servers.
     */
    private List<X509Certificate> trustedAuthorities() throws CertificateException {
        List<X509Certificate> all = new ArrayList<>();
        List<X509Certificate> own = new ArrayList<>();
        for (X509Certificate certificate : certificates(authorities)) {
            if (certificate.getBasicConstraints() < 0) {
                continue; // a credentials file also has the client's certificate
            }
            all.add(certificate);
            if (!spiffeIds(certificate).isEmpty()) {
                own.add(certificate);
            }
        }
        return own.isEmpty() ? all : own;
    }

    /** Returns the DOMAIN of the client's identity, or "" if it has none. */
    private String domain() throws CertificateException {
        if (identity.isEmpty()) {
            return "";
        }
        return spiffeIds(certificates(identity).get(0)).stream()
                .map(IDENTITY::matcher)
                .filter(Matcher::matches)
                .map(match -> match.group("domain"))
                .findFirst()
                .orElse("");
    }

    private static List<String> spiffeIds(X509Certificate certificate) throws CertificateException {
        return Objects.requireNonNullElse(certificate.getSubjectAlternativeNames(), List.<List<?>>of()).stream()
                .filter(name -> name.get(0).equals(URI_NAME))
                .map(name -> (String) name.get(1))
                .filter(uri -> uri.startsWith("spiffe://"))
                .toList();
    }

    /**
     * Creates a JKS key store. Unlike PKCS #12, JKS accepts a chain that contains both the old and the new CA during a
     * CA rotation.
     */
    private static KeyStore emptyStore() throws GeneralSecurityException, IOException {
        KeyStore store = KeyStore.getInstance("JKS");
        store.load(null, null);
        return store;
    }

    private static List<byte[]> blocks(String pem, String label) {
        return BLOCK.matcher(pem)
                .results()
                .filter(block -> block.group(1).equals(label))
                .map(block -> Base64.getMimeDecoder().decode(block.group(2)))
                .toList();
    }

    private static List<X509Certificate> certificates(String pem) throws CertificateException {
        List<X509Certificate> certificates = new ArrayList<>();
        for (byte[] der : blocks(pem, "CERTIFICATE")) {
            certificates.add((X509Certificate)
                    CertificateFactory.getInstance("X.509").generateCertificate(new ByteArrayInputStream(der)));
        }
        return certificates;
    }

    private PrivateKey key() throws GeneralSecurityException {
        List<byte[]> keys = blocks(identity, "PRIVATE KEY");
        List<X509Certificate> chain = certificates(identity);
        if (keys.isEmpty() || chain.isEmpty()) {
            throw new KeyException("the credentials need a certificate and a PKCS #8 key (BEGIN PRIVATE KEY);"
                    + " `openssl pkcs8 -topk8 -nocrypt` converts other keys");
        }
        return KeyFactory.getInstance(chain.get(0).getPublicKey().getAlgorithm())
                .generatePrivate(new PKCS8EncodedKeySpec(keys.get(0)));
    }

    @Override
    public String toString() {
        return "Credentials";
    }

    /** Rejects a SPIFFE ID other than that of a node in the client's domain, which is "" if it is unknown. */
    static void verifyNode(String id, String domain) throws CertificateException {
        Matcher match = IDENTITY.matcher(id);
        if (!match.matches() || !match.group("role").equals("node")) {
            throw new CertificateException("the server is not a node: its certificate names " + id);
        }
        if (!domain.isEmpty() && !match.group("domain").equals(domain)) {
            throw new CertificateException(
                    "the server is not a node of this client's cluster, " + domain + ": its certificate names " + id);
        }
    }

    /**
     * Verifies a server's SPIFFE ID, if it has one. The JDK's host name check is not enough, because the same CA may
     * have issued certificates for that host to participants, or to the nodes of another cluster.
     */
    private record OnlyNodes(X509TrustManager trust, String domain) implements X509TrustManager {
        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type) throws CertificateException {
            try {
                trust.checkServerTrusted(chain, type);
            } catch (CertificateException e) {
                if (!isUnknownAuthority(e.getCause())) {
                    throw e;
                }
                throw new CertificateException(
                        e.getMessage() + "; if the server is a proxy with another CA's certificate, set CONCORDAT_CA"
                                + " to a file with only that CA",
                        e);
            }

            for (String id : spiffeIds(chain[0])) {
                verifyNode(id, domain);
            }
        }

        private static boolean isUnknownAuthority(Throwable cause) {
            return cause instanceof CertPathBuilderException
                    || (cause instanceof CertPathValidatorException e && e.getReason() == PKIXReason.NO_TRUST_ANCHOR);
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type) throws CertificateException {
            throw new CertificateException("a client accepts no connections");
        }

        @Override
        public X509Certificate[] getAcceptedIssuers() {
            return trust.getAcceptedIssuers();
        }
    }
}
