package io.gossip.client;

import static java.lang.System.Logger.Level.WARNING;
import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.nio.charset.Charset;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;

/** Follows the files with a client's credentials, so that renewed ones need no restart. Not thread-safe. */
final class Credentials {
  /** What a new connection presents to its node. The texts are empty without their file, and have a character for each byte. */
  record Identity(boolean usesTls, boolean hasCa, String ca, String certificate, String key, String token) {
    ChannelCredentials buildTls() {
      if (!usesTls) {
        return InsecureChannelCredentials.create();
      }
      try {
        var tls = TlsChannelCredentials.newBuilder();
        if (hasCa) { // an empty file trusts no node, until its writer has filled it
          tls.trustManager(open(ca));
        }
        if (!certificate.isEmpty()) {
          tls.keyManager(open(certificate), open(Pem.convertKey(key, certificate)));
        }
        return tls.build();
      } catch (IOException | GeneralSecurityException error) {
        throw new IllegalArgumentException("cannot use the TLS files: " + error.getMessage(), error);
      }
    }

    private static InputStream open(String text) {
      return new ByteArrayInputStream(text.getBytes(ISO_8859_1));
    }

    @Override
    public String toString() {
      return "Identity"; // without the secrets
    }
  }

  private final Settings settings;
  private Identity current;
  private String problem = ""; // of the last reload

  Credentials(Settings settings) {
    this.settings = settings;
    current = read();
  }

  Identity current() {
    return current;
  }

  /** Adopts changed files. A missing or invalid one, as during its replacement, is logged once, and changes nothing. */
  Identity reload() {
    try {
      Identity next = read();
      if (!next.equals(current)) {
        check(next);
        current = next;
      }
      problem = "";
    } catch (UncheckedIOException | IllegalArgumentException error) {
      if (!problem.equals(error.getMessage())) {
        problem = error.getMessage();
        Connection.LOG.log(WARNING, "keeping the previous credentials: " + problem);
      }
    }
    return current;
  }

  private Identity read() {
    String token = settings.token().isEmpty() ? readFile(settings.tokenFile(), "the token file", UTF_8).strip() : settings.token();
    String ca = readFile(settings.ca(), "the TLS file", ISO_8859_1); // which may be DER
    return new Identity(settings.usesTls(), settings.ca() != null, ca, readPem(settings.certificate()), readPem(settings.key()), token);
  }

  private void check(Identity next) {
    if (next.token().isEmpty() && !current.token().isEmpty()) {
      throw new IllegalArgumentException(settings.tokenFile() + " has no token");
    }
    try {
      if (!next.ca().equals(current.ca())) {
        checkAuthorities(next.ca());
      }
    } catch (GeneralSecurityException error) {
      throw new IllegalArgumentException(settings.ca() + ": " + error.getMessage(), error);
    }
    try {
      if (!next.certificate().equals(current.certificate()) || !next.key().equals(current.key())) {
        Pem.checkPair(next.key(), next.certificate());
      }
    } catch (GeneralSecurityException error) {
      throw new IllegalArgumentException(settings.certificate() + " and " + settings.key() + ": " + error.getMessage(), error);
    }
  }

  private static void checkAuthorities(String text) throws CertificateException {
    if (CertificateFactory.getInstance("X.509").generateCertificates(Identity.open(text)).isEmpty()) {
      throw new CertificateException("there is no certificate");
    }
  }

  private static String readPem(Path file) {
    String text = readFile(file, "the TLS file", ISO_8859_1);
    if (file != null && text.isEmpty()) {
      throw new IllegalArgumentException("the TLS file " + file + " is empty");
    }
    return text;
  }

  private static String readFile(Path file, String role, Charset charset) {
    try {
      return file == null ? "" : new String(Files.readAllBytes(file), charset);
    } catch (IOException error) {
      throw new UncheckedIOException("cannot read " + role + " " + file + ": " + error.getClass().getSimpleName(), error);
    }
  }
}
