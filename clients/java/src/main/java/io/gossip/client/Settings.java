package io.gossip.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URLEncoder;
import java.nio.file.Path;
import java.util.List;
import java.util.Objects;
import java.util.regex.Pattern;

/** How to reach the nodes. */
record Settings(
    List<String> addresses, boolean usesTls, Path ca, Path certificate, Path key, String serverName, String token, Path tokenFile,
    boolean isInsecure, String name) {
  private static final Pattern ADDRESS = Pattern.compile("([\\w.-]+|\\[[\\w:.%-]+])(?::(\\d{1,5}))?");
  /** No name is resolved, because its records may change. */
  private static final Pattern LOCAL_ADDRESS = Pattern.compile("(?i)(localhost|127(\\.\\d{1,3}){3}|\\[::1]):\\d+");

  Settings {
    addresses = addresses.stream().map(address -> checkAddress(address, usesTls)).toList();
    if (addresses.isEmpty()) {
      throw new IllegalArgumentException("give the address of at least one node");
    }
    if ((certificate == null) != (key == null)) {
      throw new IllegalArgumentException("a client certificate needs both GOSSIP_TLS_CERT and GOSSIP_TLS_KEY");
    }
    boolean exposesToken = (!token.isEmpty() || tokenFile != null) && !usesTls && !isInsecure;
    for (String address : addresses) {
      if (exposesToken && !LOCAL_ADDRESS.matcher(address).matches()) {
        throw new IllegalArgumentException("the token would be sent to " + address
            + " in plaintext; configure TLS with GOSSIP_TLS_CA, or on a trusted network set GOSSIP_INSECURE=on or call insecure()");
      }
    }
  }

  private static String checkAddress(String address, boolean usesTls) {
    String bare = address.replaceFirst("(?i)^(https|grpcs)://", "");
    if (!bare.equals(address) && !usesTls) {
      throw new IllegalArgumentException(
          "the address '" + address + "' asks for TLS, which is not configured; set GOSSIP_TLS_CA or call tls(), or remove the scheme");
    }
    var match = ADDRESS.matcher(bare);
    int port = match.matches() ? Integer.parseInt(Objects.requireNonNullElse(match.group(2), "7947")) : 0;
    if (port < 1 || port > 65_535) {
      throw new IllegalArgumentException("the address '" + address + "' is not HOST or HOST:PORT");
    }
    return match.group(1) + ":" + port;
  }

  /** The metadata by which the nodes list this client. */
  String introduce() {
    String version = Objects.requireNonNullElse(Settings.class.getPackage().getImplementationVersion(), "devel");
    return "name=" + URLEncoder.encode(name.substring(0, Math.min(name.length(), 100)), UTF_8) + "&library=gossip-grpc-java%2F" + version;
  }
}
