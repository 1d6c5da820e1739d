// Run with Java 25:
//   mvn dependency:copy-dependencies
//   java --enable-native-access=ALL-UNNAMED -cp 'target/dependency/*' Client.java

import com.google.protobuf.Empty;
import com.google.protobuf.StringValue;
import io.grpc.CallOptions;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;

/** A stock gRPC client. It calls the service "web" ten times a second, and prints the instance that responded. */
void main() throws InterruptedException {
  var channel = Grpc.newChannelBuilder("xds:///web", InsecureChannelCredentials.create()).build();
  var getName =
      MethodDescriptor.newBuilder(
              ProtoUtils.marshaller(Empty.getDefaultInstance()),
              ProtoUtils.marshaller(StringValue.getDefaultInstance()))
          .setType(MethodDescriptor.MethodType.UNARY)
          .setFullMethodName("example.Web/GetName")
          .build();
  while (true) {
    var options = CallOptions.DEFAULT.withDeadlineAfter(30, TimeUnit.SECONDS);
    try {
      var name = ClientCalls.blockingUnaryCall(channel, getName, options, Empty.getDefaultInstance());
      IO.println(name.getValue());
    } catch (StatusRuntimeException error) {
      IO.println(error.getStatus().getCode());
    }
    Thread.sleep(100); // paces the calls, so that a person can read the output
  }
}
