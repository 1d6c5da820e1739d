package gossip_test

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

// fakePipeline answers each call after a moment, except for those of the keys "held" and "fatal".
type fakePipeline struct {
	gossipv1.UnimplementedPipelineServiceServer
	streams, calls, held, cancelled, fatal, largest, timeout atomic.Int64

	address string
	isNginx atomic.Bool
}

func (p *fakePipeline) Call(stream gossipv1.PipelineService_CallServer) error {
	p.streams.Add(1)
	if p.isNginx.Load() {
		_ = stream.SetHeader(metadata.Pairs("server", "nginx"))
	}
	response := new(gossipv1.PipelineServiceCallResponse)
	for size := 0; stream.Send(response) == nil; time.Sleep(time.Millisecond) {
		request, err := stream.Recv()
		if err != nil {
			break
		}
		size += proto.Size(request)
		p.largest.Store(max(p.largest.Load(), int64(size)))
		p.cancelled.Add(int64(len(request.CancelledIds)))
		response = new(gossipv1.PipelineServiceCallResponse)
		for _, call := range request.Calls {
			switch p.calls.Add(1); {
			case strings.Contains(string(call.Request), "fatal"):
				p.fatal.Add(1)
				return rejection(codes.Unavailable, "STOPPING", time.Millisecond)
			case strings.Contains(string(call.Request), "held"):
				p.timeout.Store(int64(call.TimeoutMs))
				p.held.Add(1)
			default:
				response.Answers = append(response.Answers, &gossipv1.PipelinedAnswer{Id: call.Id})
			}
		}
	}
	return nil
}

const unaryPut = "KeyValueService/Put"

// startPipelining returns a client whose stream is open.
func startPipelining(t *testing.T, interceptors ...grpc.UnaryClientInterceptor) (*fakeNode, *fakePipeline, *gossip.Client) {
	n, pipeline, listener := startFake(t, "a"), new(fakePipeline), must(net.Listen("tcp", "127.0.0.1:0"))
	server := grpc.NewServer(grpc.UnknownServiceHandler(n.serve))
	gossipv1.RegisterPipelineServiceServer(server, pipeline)
	pipeline.address = listener.Addr().String()
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	client, _ := connectWithLog(t, gossip.Config{Addresses: []string{listener.Addr().String()}, Interceptors: interceptors})
	for range 20 {
		put(t, client, "lone")
	}
	if pipeline.streams.Load() > 0 {
		t.Fatal("a lone caller has opened a stream")
	}
	eventually(t, func() bool { runTogether(8, func(int) { put(t, client, "key") }); return pipeline.calls.Load() > 0 })
	return n, pipeline, client
}

func runTogether(count int, call func(int)) {
	var group sync.WaitGroup
	for index := range count {
		group.Go(func() { call(index) })
	}
	group.Wait()
}

func TestPipelinedCallsPassInterceptorsAndOthersKeepTheirMetadataAndOptions(t *testing.T) {
	t.Parallel()
	var intercepted atomic.Int64
	n, pipeline, client := startPipelining(t, func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if intercepted.Add(1); request.(*gossipv1.KeyValueServicePutRequest).Key == "traced" {
			ctx = metadata.AppendToOutgoingContext(ctx, "trace", "7")
		}
		return invoke(ctx, method, request, response, conn, options...)
	})
	unary := len(n.list(unaryPut))
	runTogether(32, func(int) { put(t, client, "key") })
	if len(n.list(unaryPut)) != unary || intercepted.Load() != int64(unary)+pipeline.calls.Load() {
		t.Error("unary calls:", len(n.list(unaryPut))-unary, "intercepted:", intercepted.Load())
	}
	put(t, client, "traced")
	var header metadata.MD
	must(client.KV.Put(bounded(t), putRequest("key"), grpc.Header(&header)))
	if calls := n.list(unaryPut)[unary:]; len(calls) != 2 || len(calls[0].pairs["trace"]) != 1 || len(header) == 0 {
		t.Error(calls, header)
	}
}

func TestPipelinedCallHasItsDeadlineAndCancellationAndDelaysNoOther(t *testing.T) {
	t.Parallel()
	_, pipeline, client := startPipelining(t)
	ctx, cancel := context.WithCancel(bounded(t))
	result := make(chan error)
	go func() { _, err := client.KV.Put(ctx, putRequest("held")); result <- err }()
	eventually(t, func() bool { return pipeline.held.Load() == 1 })
	if timeout := time.Duration(pipeline.timeout.Load()) * time.Millisecond; timeout < waitTimeout/2 || timeout > waitTimeout+time.Second {
		t.Error("the node got the timeout", timeout)
	}
	put(t, client, "key")
	cancel()
	if err := <-result; status.Code(err) != codes.Canceled || !gossip.MayHaveTakenEffect(err) {
		t.Error(err)
	}
	eventually(t, func() bool { return pipeline.cancelled.Load() == 1 })
	ctx, cancel = context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if _, err := client.KV.Put(ctx, putRequest("held")); status.Code(err) != codes.DeadlineExceeded {
		t.Error(err)
	}
}

func TestBrokenStreamRepeatsAnIncrementButNoPut(t *testing.T) {
	t.Parallel()
	n, pipeline, client := startPipelining(t)
	unary := len(n.list(unaryPut))
	_, err := client.KV.Put(bounded(t), putRequest("fatal"))
	if !gossip.MayHaveTakenEffect(err) || gossip.Reason(err) != "" || len(n.list(unaryPut)) != unary {
		t.Error("the put:", err)
	}
	n, pipeline, client = startPipelining(t)
	must(client.Counter.Add(bounded(t), &gossipv1.CounterServiceAddRequest{Key: "fatal", Amount: 1}))
	if pipeline.fatal.Load() != 1 || len(n.list("CounterService/Add")) != 1 {
		t.Error("the increment was not sent once in each way")
	}
}

func TestStreamsAreReplacedBeforeAProxyWouldAbortThem(t *testing.T) {
	t.Parallel()
	_, pipeline, client := startPipelining(t)
	runTogether(100, func(int) { put(t, client, strings.Repeat("k", 50_000)) })
	if pipeline.streams.Load() < 2 || pipeline.largest.Load() > 1<<20 {
		t.Error(pipeline.streams.Load(), "streams, with up to", pipeline.largest.Load(), "bytes")
	}
}

func TestStreamsStaySmallBehindNginx(t *testing.T) {
	t.Parallel()
	_, pipeline, _ := startPipelining(t)
	pipeline.isNginx.Store(true)
	client, before := connect(t, pipeline.address), pipeline.calls.Load()
	eventually(t, func() bool {
		runTogether(50, func(int) { put(t, client, strings.Repeat("k", 5_000)) })
		return pipeline.calls.Load() > before+100
	})
	if pipeline.largest.Load() > 64<<10 {
		t.Error("a stream had", pipeline.largest.Load(), "bytes")
	}
}

func TestPipeliningCanBeTurnedOff(t *testing.T) {
	_, pipeline, _ := startPipelining(t)
	t.Setenv("GOSSIP_PIPELINING", "off")
	client, before := must(gossip.Connect(pipeline.address)), pipeline.streams.Load()
	defer client.Close()
	for range 20 {
		runTogether(8, func(int) { put(t, client, "key") })
	}
	if pipeline.streams.Load() > before {
		t.Error("the client has opened a stream")
	}
}

func TestAStreamIsReplacedAfterGoAway(t *testing.T) {
	t.Parallel()
	pipeline, listener := new(fakePipeline), must(net.Listen("tcp", "127.0.0.1:0"))
	aging := grpc.KeepaliveParams(keepalive.ServerParameters{MaxConnectionAge: time.Second})
	server := grpc.NewServer(grpc.UnknownServiceHandler(startFake(t, "a").serve), aging)
	gossipv1.RegisterPipelineServiceServer(server, pipeline)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	client := connect(t, listener.Addr().String())
	eventually(t, func() bool { runTogether(2, func(int) { put(t, client, "key") }); return pipeline.streams.Load() > 1 })
	if pipeline.largest.Load() > 200_000 {
		t.Error("the stream was replaced only when it was full")
	}
}

func TestConcurrentCallersGetTheirOwnResponsesAndErrorsFromARealNode(t *testing.T) {
	t.Parallel()
	_, client := startCluster(t, 1)
	_, unaryErr := client.KV.Put(bounded(t), putRequest(""))
	runTogether(32, func(caller int) {
		for count := int64(1); count <= 10; count++ {
			response := must(client.Counter.Add(bounded(t), &gossipv1.CounterServiceAddRequest{Key: fmt.Sprint(caller), Amount: int64(caller)}))
			_, err := client.KV.Put(bounded(t), putRequest(""))
			if response.Counter.Value != count*int64(caller) || !proto.Equal(status.Convert(err).Proto(), status.Convert(unaryErr).Proto()) {
				t.Error(caller, response, err)
			}
		}
	})
}

func TestConditionalWriteWithoutEffectIsRetriedButAPingIsNot(t *testing.T) {
	t.Parallel()
	const apply = "KeyValueService/Apply"
	for reason, isRetried := range map[string]bool{"NO_MAJORITY": true, "MEMBER_UNREACHABLE": true, "OUTCOME_UNKNOWN": false} {
		a, b := startFake(t, "a"), startFake(t, "b")
		client := connect(t, a.address, b.address)
		if must(0, read(bounded(t), client)); client.Address() != a.address {
			a, b = b, a
		}
		failure := rejection(codes.Unavailable, reason, 0)
		a.change(func() { a.rejects[apply], a.rejects["ClusterService/Ping"] = failure, failure })
		if reason == "MEMBER_UNREACHABLE" {
			if _, err := client.Cluster.Ping(bounded(t), &gossipv1.ClusterServicePingRequest{}); err == nil || len(a.list("ClusterService/Ping")) > 1 {
				t.Error("the ping was retried")
			}
			go func() { // the next member takes over
				eventually(t, func() bool { return len(a.list(apply)) > 0 })
				a.change(func() { delete(a.rejects, apply) })
			}()
		}
		_, err := client.KV.Apply(bounded(t), &gossipv1.KeyValueServiceApplyRequest{})
		if (err == nil) != isRetried || (len(b.list(apply)) == 1) != (reason == "NO_MAJORITY") || gossip.MayHaveTakenEffect(err) == isRetried {
			t.Error(reason, err)
		}
	}
}
