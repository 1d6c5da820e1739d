import com.sun.net.httpserver.HttpServer;
import io.gossip.client.GossipClient;
import io.gossip.client.GossipException;

/** An HTTP service that mirrors its flags, registers itself, counts its visits, and records the last ten. */
void main() throws Exception {
  var address = System.getenv().getOrDefault("POD_IP", "127.0.0.1");
  var port = Integer.parseInt(System.getenv().getOrDefault("PORT", "8080"));
  var client = GossipClient.connect();
  var flags = client.mirror("flags/");
  flags.awaitReady(); // requests arrive as soon as the instance is registered

  var server = HttpServer.create(new InetSocketAddress(address, port), 0);
  server.setExecutor(Executors.newFixedThreadPool(16));
  server.createContext("/", exchange -> {
    String page;
    try {
      client.add("visits", 1);
      var path = exchange.getRequestURI().getRawPath();
      client.update("shop/last-visits", old -> (old.orElse("") + path + " ").replaceFirst("^\\S+ (?=(\\S+ ){10})", ""));
      var peers = client.resolve("shop").stream().map(peer -> peer.getAddress() + ":" + peer.getPort()).toList();
      page = "banner=" + flags.get("flags/banner").orElse("") + " peers=" + String.join(",", peers);
      exchange.sendResponseHeaders(200, 0);
    } catch (GossipException error) {
      page = error.getMessage();
      exchange.sendResponseHeaders(503, 0);
    }
    exchange.getResponseBody().write((page + "\n").getBytes("UTF-8"));
    exchange.close();
  });
  server.start();
  client.register("shop", address, port);
}
