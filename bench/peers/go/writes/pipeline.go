package main

import (
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	messageCalls = 100                  // maximum calls per message
	largeRequest = 64 << 10             // larger requests bypass the stream, since they would delay others
	gather       = 5 * time.Millisecond // maximum batching delay while earlier calls are in flight
	streamPause  = 30 * time.Second     // how long calls bypass the stream after it has failed
	streamBytes  = 1_000_000            // maximum bytes per stream: nginx rejects a request of more than 1 MiB
	callBytes    = 50                   // maximum overhead of a call beyond its request and method name
)

// Pipeline is a connection whose calls share a stream when they are concurrent: all queued calls are sent as one
// message. Pass it to the generated clients in place of the grpc.ClientConn; they notice no difference.
type Pipeline struct {
	grpc.ClientConnInterface
	mu      sync.Mutex
	alone   int       // unary calls in flight outside a stream
	streams []*stream // none until several calls are open at once; a second one follows a busy one
	next    time.Time // when a stream may be tried again
}

// Pipelined makes a Pipeline of a connection.
func Pipelined(conn grpc.ClientConnInterface) grpc.ClientConnInterface {
	return &Pipeline{ClientConnInterface: conn}
}

// Invoke makes a call with one request and one response.
func (p *Pipeline) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	p.mu.Lock()
	if len(p.streams) == 1 && p.streams[0].nearlyFull.Load() {
		p.open()
	}
	streams := p.streams
	p.mu.Unlock()
	if strings.HasPrefix(method, "/gossip.v1.") {
		for _, shared := range streams {
			if taken, err := shared.call(ctx, method, request.(proto.Message), response.(proto.Message)); taken {
				return err
			}
		}
	}
	p.mu.Lock()
	p.alone++
	if p.alone > 1 && len(p.streams) == 0 {
		p.open()
	}
	p.mu.Unlock()
	defer func() {
		p.mu.Lock()
		p.alone--
		p.mu.Unlock()
	}()
	return p.ClientConnInterface.Invoke(ctx, method, request, response, options...)
}

// open starts a stream, unless one failed recently. The caller holds the lock.
func (p *Pipeline) open() {
	if time.Now().Before(p.next) {
		return
	}
	s := &stream{room: streamBytes, wake: make(chan struct{}, 1), heard: make(chan struct{}, 1), open: map[uint64]chan *gossipv1.PipelinedAnswer{}}
	p.streams = append(p.streams, s)
	go func() {
		err := s.run(gossipv1.NewPipelineServiceClient(p.ClientConnInterface))
		p.mu.Lock()
		defer p.mu.Unlock()
		p.streams = slices.DeleteFunc(slices.Clone(p.streams), func(other *stream) bool { return other == s })
		if err != nil {
			p.next = time.Now().Add(streamPause)
		}
	}()
}

// stream is the calls that share one stream.
type stream struct {
	mu    sync.Mutex
	ready bool // whether it takes calls
	last  uint64
	room  int                       // bytes that may still be sent
	queue []*gossipv1.PipelinedCall // calls waiting to be sent
	wake  chan struct{}             // signals that the queue or ready has changed
	heard chan struct{}             // signals that a response has arrived
	open  map[uint64]chan *gossipv1.PipelinedAnswer

	nearlyFull atomic.Bool // whether it is time to open the next one
}

// call is false if the stream does not take the call. Then nothing was sent.
func (s *stream) call(ctx context.Context, method string, request, response proto.Message) (bool, error) {
	raw, err := proto.Marshal(request)
	if err != nil || len(raw) > largeRequest {
		return false, nil
	}
	call := &gossipv1.PipelinedCall{Method: method, Request: raw}
	if deadline, ok := ctx.Deadline(); ok {
		call.TimeoutMs = uint32(max(time.Until(deadline).Milliseconds(), 1))
	}
	answered := make(chan *gossipv1.PipelinedAnswer, 1)
	s.mu.Lock()
	size := len(raw) + len(method) + callBytes
	if s.ready && size > s.room {
		s.ready = false // the stream closes once all sent calls have responses
		notify(s.wake)
	}
	if !s.ready {
		s.mu.Unlock()
		return false, nil
	}
	s.room -= size
	s.nearlyFull.Store(s.room < streamBytes/5)
	s.last++
	call.Id = s.last
	s.open[call.Id] = answered
	s.queue = append(s.queue, call)
	s.mu.Unlock()
	notify(s.wake)
	select {
	case answer := <-answered:
		if answer == nil {
			return true, status.Error(codes.Unavailable, "the stream of calls has ended")
		}
		return true, read(answer, response)
	case <-ctx.Done(): // the node gives up at the deadline, too
		s.mu.Lock()
		delete(s.open, call.Id)
		s.mu.Unlock()
		return true, status.FromContextError(ctx.Err()).Err()
	}
}

func read(answer *gossipv1.PipelinedAnswer, response proto.Message) error {
	if failed, ok := answer.Outcome.(*gossipv1.PipelinedAnswer_Status); ok {
		why := &statuspb.Status{}
		if err := proto.Unmarshal(failed.Status, why); err != nil {
			return err
		}
		return status.ErrorProto(why)
	}
	return proto.Unmarshal(answer.GetResponse(), response)
}

func notify(changed chan struct{}) {
	select {
	case changed <- struct{}{}:
	default: // a signal is already pending
	}
}

// run returns when the stream has ended: without an error if the node wanted that.
func (s *stream) run(client gossipv1.PipelineServiceClient) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	both, err := client.Call(ctx)
	if err != nil {
		return err
	}
	// The first response is empty. It shows that the node has this service, and that no proxy holds its responses back.
	for first := true; ; first = false {
		response, err := both.Recv()
		s.mu.Lock()
		s.ready = err == nil && !response.Closing && (first || s.ready)
		for _, answer := range response.GetAnswers() {
			if answered, ok := s.open[answer.Id]; ok {
				answered <- answer
				delete(s.open, answer.Id)
			}
		}
		if err != nil {
			for _, answered := range s.open {
				close(answered)
			}
			s.open = nil
		}
		s.mu.Unlock()
		notify(s.heard)
		notify(s.wake)
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if first {
			go s.send(ctx, both)
		}
	}
}

func (s *stream) send(ctx context.Context, both gossipv1.PipelineService_CallClient) {
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}
		runtime.Gosched() // let imminent calls join the batch
		select {
		case <-s.heard: // a response to earlier calls
		default:
		}
		sent := 0
		for more := true; more; {
			s.mu.Lock()
			count := min(len(s.queue), messageCalls)
			calls := s.queue[:count]
			s.queue = s.queue[count:]
			more = len(s.queue) > 0
			over := !s.ready && !more
			s.mu.Unlock()
			if count > 0 && both.Send(&gossipv1.PipelineServiceCallRequest{Calls: calls}) != nil {
				return
			}
			if over {
				_ = both.CloseSend()
				return
			}
			sent += count
		}
		if sent == 0 {
			continue
		}
		// New calls accumulate while the node handles these. A single caller does not wait.
		select {
		case <-s.heard:
		case <-time.After(gather):
		case <-ctx.Done():
			return
		}
	}
}
