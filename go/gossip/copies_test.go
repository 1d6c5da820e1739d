package gossip

import (
	"context"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/durationpb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// anyWriteServer gives every write the same session, so that a new method needs no valid request here.
type anyWriteServer struct {
	mu      sync.Mutex
	failure error
	awaited []uint64 // the first sequence of each wait
}

func newMessage(descriptor protoreflect.MessageDescriptor) proto.Message {
	kind, _ := protoregistry.GlobalTypes.FindMessageByName(descriptor.FullName())
	return kind.New().Interface()
}

func (s *anyWriteServer) serve(_ any, stream grpc.ServerStream) error {
	name, _ := grpc.Method(stream.Context())
	method := findMethod(name)
	if method == nil {
		return status.Error(codes.Unimplemented, name)
	}
	request, response := newMessage(method.Input()), newMessage(method.Output())
	if err := stream.RecvMsg(request); err != nil {
		return err
	}
	if method.Name() == "WatchNode" {
		_ = stream.SendMsg(&gossipv1.ClusterServiceWatchNodeResponse{
			NodeId: "a", IsReady: true, SyncStatus: gossipv1.SyncStatus_SYNC_STATUS_IN_SYNC, Timeout: durationpb.New(time.Hour),
		})
		<-stream.Context().Done()
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if wait, ok := request.(*gossipv1.ClusterServiceWaitForCopiesRequest); ok {
		for _, dot := range wait.GetSession().GetDots() {
			s.awaited = append(s.awaited, dot.Sequence)
		}
	} else if field := method.Output().Fields().ByName("session"); field == nil {
		return status.Error(codes.Unimplemented, name)
	} else if s.failure != nil {
		return s.failure
	} else {
		written := &gossipv1.Session{Dots: []*gossipv1.Dot{{Origin: &gossipv1.Origin{NodeId: "a", Generation: 1}, Sequence: 7}}}
		response.ProtoReflect().Set(field, protoreflect.ValueOfMessage(written.ProtoReflect()))
	}
	return stream.SendMsg(response)
}

// prepare sets the outcome of the next writes, and returns the sequences that were awaited since the last call.
func (s *anyWriteServer) prepare(failure error) (awaited []uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failure, s.awaited, awaited = failure, nil, s.awaited
	return awaited
}

func listWritesWithSessions() (writes []protoreflect.MethodDescriptor) {
	for file := range protoregistry.GlobalFiles.RangeFiles {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				method := service.Methods().Get(j)
				rule := proto.GetExtension(method.Options(), gossipv1.E_Rule).(*gossipv1.MethodRule)
				isWrite := rule != nil && rule.Retry != gossipv1.Retry_RETRY_READ_ONLY && service.Name() != "PeerService"
				if isWrite && !method.IsStreamingServer() && method.Output().Fields().ByName("session") != nil {
					writes = append(writes, method)
				}
			}
		}
	}
	return writes
}

func makeWrite(ctx context.Context, client *Client, method protoreflect.MethodDescriptor) error {
	name := "/" + string(method.Parent().FullName()) + "/" + string(method.Name())
	request, response := newMessage(method.Input()), newMessage(method.Output())
	if !method.IsStreamingClient() {
		return failoverConn{client}.Invoke(ctx, name, request, response)
	}
	stream, err := failoverConn{client}.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, name)
	if err != nil {
		return err
	}
	if err := stream.SendMsg(request); err != nil && err != io.EOF {
		return err
	}
	_ = stream.CloseSend()
	return stream.RecvMsg(response)
}

func TestEveryWriteInTheSchemaCountsForAWait(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	node := new(anyWriteServer)
	server := grpc.NewServer(grpc.UnknownServiceHandler(node.serve))
	go server.Serve(listener)
	defer server.Stop()
	client, err := New(Config{Addresses: []string{listener.Addr().String()}})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	writes := listWritesWithSessions()
	if !slices.ContainsFunc(writes, func(method protoreflect.MethodDescriptor) bool { return method.Name() == "AddWindow" }) {
		t.Fatal("the schema has only", writes)
	}
	for _, method := range writes {
		expect := func(err error, text string) {
			t.Helper()
			if (err == nil) != (text == "") || err != nil && !strings.Contains(err.Error(), text) {
				t.Errorf("%s: expected %q, and got %v", method.FullName(), text, err)
			}
		}
		ctx := WithReceipt(t.Context())
		node.prepare(status.Error(codes.InvalidArgument, "rejected"))
		expect(makeWrite(ctx, client, method), "rejected")
		node.prepare(nil)
		expect(makeWrite(ctx, client, method), "")
		expect(client.WaitForCopies(ctx, 1), "")
		expect(makeWrite(WithCopies(t.Context(), Copies{}), client, method), "")
		if awaited := node.prepare(newError(codes.Unknown, "OUTCOME_UNKNOWN", "in doubt")); !slices.Equal(awaited, []uint64{7, 7}) {
			t.Error(method.FullName(), "has awaited", awaited)
		}
		expect(makeWrite(ctx, client, method), "in doubt")
		node.prepare(nil)
		expect(makeWrite(ctx, client, method), "")
		expect(client.WaitForCopies(ctx, 1), "unknown outcome")
	}
}
