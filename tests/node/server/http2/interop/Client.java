import static java.nio.charset.StandardCharsets.UTF_8;

import io.grpc.*;
import java.io.*;
import java.util.*;
import java.util.concurrent.*;

/** The grpc-java client of cases.py. An instance collects the result of one call. */
public class Client extends ClientCall.Listener<byte[]> {
  static final Metadata.Key<String> HEADER = Metadata.Key.of("echo", Metadata.ASCII_STRING_MARSHALLER);
  static final Metadata.Key<byte[]> TRAILER = Metadata.Key.of("echo-bin", Metadata.BINARY_BYTE_MARSHALLER);
  static final HexFormat HEX = HexFormat.of();

  static class Bytes implements MethodDescriptor.Marshaller<byte[]> {
    public InputStream stream(byte[] message) {
      return new ByteArrayInputStream(message);
    }

    public byte[] parse(InputStream stream) {
      try {
        return stream.readAllBytes();
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }
  }

  final Semaphore responses = new Semaphore(0);
  final StringJoiner sizes = new StringJoiner(",");
  final CompletableFuture<String> result = new CompletableFuture<>();
  String header = "";

  @Override
  public void onHeaders(Metadata headers) {
    header = headers.get(HEADER);
  }

  @Override
  public void onMessage(byte[] response) {
    sizes.add(String.valueOf(response.length));
    responses.release();
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    String details = HEX.formatHex(Objects.toString(status.getDescription(), "").getBytes(UTF_8));
    String trailer = trailers.containsKey(TRAILER) ? HEX.formatHex(trailers.get(TRAILER)) : "";
    result.complete("%d|%s|%s|%s|%s".formatted(status.getCode().value(), details, header, trailer, sizes));
  }

  String runCase(Channel channel, String[] words) throws Exception {
    var method = MethodDescriptor.newBuilder(new Bytes(), new Bytes()).setFullMethodName(words[0]);
    var options = CallOptions.DEFAULT.withDeadlineAfter(Long.parseLong(words[1]), TimeUnit.MILLISECONDS);
    method.setType(MethodDescriptor.MethodType.BIDI_STREAMING);
    var call = channel.newCall(method.build(), options.withCompression(words[2]));
    var metadata = new Metadata();
    metadata.put(HEADER, "value");
    metadata.put(TRAILER, HEX.parseHex("abababab"));
    call.start(this, metadata);
    call.request(Integer.MAX_VALUE);
    for (String step : Arrays.copyOfRange(words, 3, words.length)) {
      String[] parts = step.split(":", 2);
      switch (step) {
        case "read" -> responses.acquire();
        case "close" -> call.halfClose();
        case "cancel" -> call.cancel("cancelled", null);
        default -> {
          String padding = " ".repeat(Integer.parseInt(parts[0]) - parts[1].length());
          call.sendMessage((parts[1] + padding).getBytes(UTF_8));
        }
      }
    }
    return result.get();
  }

  public static void main(String[] arguments) throws Exception {
    var channel = Grpc.newChannelBuilder(arguments[0], InsecureChannelCredentials.create()).build();
    var pool = Executors.newCachedThreadPool();
    var lines = new String(System.in.readAllBytes(), UTF_8).lines();
    for (var result : lines.map(line -> pool.submit(() -> new Client().runCase(channel, line.split(" ")))).toList()) {
      System.out.println(result.get());
    }
    pool.shutdown();
    channel.shutdownNow();
  }
}
