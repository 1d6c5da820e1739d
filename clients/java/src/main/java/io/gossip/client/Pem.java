package io.gossip.client;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.nio.ByteBuffer;
import java.security.GeneralSecurityException;
import java.security.InvalidKeyException;
import java.security.KeyFactory;
import java.security.PublicKey;
import java.security.Signature;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Arrays;
import java.util.Base64;
import java.util.Map;
import java.util.Optional;
import java.util.regex.Pattern;

/** Reads certificates and keys. Java and Netty know only PKCS #8, but OpenSSL and cert-manager also write PKCS #1 and SEC 1. */
final class Pem {
  private static final int SEQUENCE = 0x30;
  private static final int OCTET_STRING = 0x04;
  private static final byte[] VERSION_0 = {0x02, 1, 0};
  private static final Map<String, String> SIGNATURES = Map.of("RSA", "SHA256withRSA", "EC", "SHA256withECDSA");

  private Pem() {}

  /** Returns the first certificate. */
  private static Certificate readCertificate(String text) throws CertificateException {
    byte[] der = findBlock(text, "[A-Z0-9 ]*CERTIFICATE").orElseThrow(() -> new CertificateException("there is no certificate"));
    return CertificateFactory.getInstance("X.509").generateCertificate(new ByteArrayInputStream(der));
  }

  /** Converts a key in PKCS #1 or SEC 1 to PKCS #8 (RFC 5208, 5), and returns any other text as it is. */
  static String convertKey(String key, String certificate) throws CertificateException {
    Optional<byte[]> bare = findBlock(key, "(?:RSA|EC) PRIVATE KEY");
    if (bare.isEmpty()) {
      return key;
    }
    // A public key begins with the same AlgorithmIdentifier as its private key, including the curve.
    byte[] algorithm = readFirstElement(readCertificate(certificate).getPublicKey().getEncoded());
    byte[] der = encode(SEQUENCE, VERSION_0, algorithm, encode(OCTET_STRING, bare.get()));
    return "-----BEGIN PRIVATE KEY-----\n" + Base64.getMimeEncoder().encodeToString(der) + "\n-----END PRIVATE KEY-----\n";
  }

  /** Throws unless the key is readable, and belongs to the certificate. */
  static void checkPair(String key, String certificate) throws GeneralSecurityException {
    PublicKey owner = readCertificate(certificate).getPublicKey();
    byte[] der = findBlock(convertKey(key, certificate), "PRIVATE KEY")
        .orElseThrow(() -> new InvalidKeyException("there is no unencrypted key in PKCS #8, PKCS #1 or SEC 1"));
    var secret = KeyFactory.getInstance(owner.getAlgorithm()).generatePrivate(new PKCS8EncodedKeySpec(der));
    if (!SIGNATURES.containsKey(owner.getAlgorithm())) {
      return; // the handshake decides
    }
    var signature = Signature.getInstance(SIGNATURES.get(owner.getAlgorithm()));
    signature.initSign(secret);
    byte[] proof = signature.sign();
    signature.initVerify(owner);
    if (!signature.verify(proof)) {
      throw new InvalidKeyException("the key does not match the certificate");
    }
  }

  private static Optional<byte[]> findBlock(String text, String label) {
    var block = Pattern.compile("-----BEGIN " + label + "-----([A-Za-z0-9+/=\\s]+)-----END ").matcher(text);
    return block.find() ? Optional.of(Base64.getMimeDecoder().decode(block.group(1))) : Optional.empty();
  }

  /** Returns the first element of a DER sequence, with its tag and length. */
  private static byte[] readFirstElement(byte[] sequence) {
    var reader = ByteBuffer.wrap(sequence);
    readHeader(reader);
    int start = reader.position();
    int length = readHeader(reader);
    return Arrays.copyOfRange(sequence, start, reader.position() + length);
  }

  /** Skips a tag, and returns the length that follows it. */
  private static int readHeader(ByteBuffer reader) {
    reader.get();
    int first = Byte.toUnsignedInt(reader.get());
    int length = first < 0x80 ? first : 0;
    for (int remaining = first - 0x80; remaining > 0; remaining--) {
      length = (length << 8) | Byte.toUnsignedInt(reader.get());
    }
    return length;
  }

  private static byte[] encode(int tag, byte[]... parts) {
    int length = Arrays.stream(parts).mapToInt(part -> part.length).sum();
    int lengthBytes = length < 0x80 ? 0 : Integer.BYTES - Integer.numberOfLeadingZeros(length) / 8;
    var der = new ByteArrayOutputStream();
    der.write(tag);
    der.write(lengthBytes == 0 ? length : 0x80 + lengthBytes);
    der.write(ByteBuffer.allocate(Integer.BYTES).putInt(length).array(), Integer.BYTES - lengthBytes, lengthBytes);
    Arrays.stream(parts).forEach(der::writeBytes);
    return der.toByteArray();
  }
}
