package io.github.concordattx.internal.cluster;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Objects;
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
    /** The X.509 type code for a subject alternative name that is a URI. */
    private static final int URI_NAME = 6;

    /** Reads the files. Either path may be null. */
    static Credentials read(Path credentials, Path ca) throws IOException {
        checkPath("credentials", credentials);
        checkPath("CAs", ca);

        String identity = "";
        String authorities = "";
        if (credentials != null && Files.isDirectory(credentials)) {
            identity =
                    Files.readString(credentials.resolve("tls.crt")) + Files.readString(credentials.resolve("tls.key"));
            authorities = ca != null ? "" : Files.readString(credentials.resolve("ca.crt"));
        } else if (credentials != null) {
            identity = Files.readString(credentials);
            authorities = identity;
        }
        return new Credentials(identity, ca != null ? Files.readString(ca) : authorities);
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

        // A single PEM file may contain both the CAs and the client's own certificate, so trust only CA certificates.
        // If such a combined file has no CA, or no file was given, fall back to the JVM's trust store.
        KeyStore trusted = emptyStore();
        for (X509Certificate certificate : certificates(authorities)) {
            if (certificate.getBasicConstraints() >= 0) {
                trusted.setCertificateEntry("ca" + trusted.size(), certificate);
            }
        }
        if (trusted.size() == 0 && !authorities.equals(identity)) {
            throw new CertificateException("the CA file contains no CA certificate");
        }
        TrustManagerFactory trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(trusted.size() == 0 ? null : trusted);

        SSLContext context = SSLContext.getInstance("TLS");
        TrustManager nodes = new OnlyNodes((X509TrustManager) trust.getTrustManagers()[0]);
        context.init(keyManagers.getKeyManagers(), new TrustManager[] {nodes}, null);
        return context;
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

    /** Whether a URI is a SPIFFE ID other than {@code spiffe://DOMAIN/node/NAME}. DOMAIN may contain slashes. */
    static boolean namesOtherRole(String uri) {
        return uri.startsWith("spiffe://") && !uri.matches("spiffe://.+/node/[^/]+");
    }

    /**
     * Rejects server certificates whose SPIFFE role is not "node". The JDK's host name check is not enough, because the
     * same CA issues certificates to both nodes and participants. A participant on the same host as a node would pass
     * that check.
     */
    private record OnlyNodes(X509TrustManager trust) implements X509TrustManager {
        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type) throws CertificateException {
            trust.checkServerTrusted(chain, type);
            for (List<?> name : Objects.requireNonNullElse(chain[0].getSubjectAlternativeNames(), List.<List<?>>of())) {
                String uri = name.get(0).equals(URI_NAME) ? (String) name.get(1) : "";
                if (namesOtherRole(uri)) {
                    throw new CertificateException("the server is not a node: its certificate names " + uri);
                }
            }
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
