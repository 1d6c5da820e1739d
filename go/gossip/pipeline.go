package gossip

import (
	"context"
	"errors"
	"io"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	maxPipelinedBytes  = 64 << 10  // a larger request would delay the other calls
	maxStreamBytes     = 1_000_000 // nginx aborts a request of more than 1 MiB
	maxLimitedBytes    = 60_000    // its client_max_body_size may be far lower, which shows only when calls have failed
	callOverheadBytes  = 50        // beyond a call's request and method name, including its cancellation
	maxCallsPerMessage = 100

	streamOpenTimeout                  = 5 * time.Second
	minReopenBackoff, maxReopenBackoff = time.Second, 10 * time.Minute

	// A message costs a node as much as many calls, so queued calls may wait for others: for the response to a message
	// that is no smaller than the queue, and then for its callers to call again. A lone caller never waits.
	batchDelay, returnDelay = 10 * time.Millisecond, 2 * time.Millisecond

	// A busy node reads few messages a second, and a call's timeout starts only then. Many small messages would outlast
	// their callers unnoticed, so the pause between them grows with each one that the node may not have read.
	minBacklog, backlogDelay, maxBacklogDelay = 8, 2 * time.Millisecond, 100 * time.Millisecond
)

var errNotSent = errors.New("the call was not sent")

// pipeline sends the concurrent unary calls of one connection together, over a stream of PipelineService. It is the
// innermost interceptor, so neither the failover nor the application's interceptors know how a call was sent.
type pipeline struct {
	ctx        context.Context
	isDisabled bool

	mu        sync.Mutex // also guards the streams
	calls     int        // in flight, on a stream or not
	stream    *callStream
	isProven  bool // whether the last stream has worked
	isLimited bool // whether a proxy may limit the size of a stream
	backoff   time.Duration
	reopenAt  time.Time
}

// callStream is one stream. Nothing is sent before the node has responded, so an old node or a buffering proxy never
// leaves the outcome of a call unknown.
type callStream struct {
	changed   chan struct{}
	peer      *peer.Peer // nil until the node has responded
	isClosing bool       // whether it takes no further calls
	bytes     int
	lastID    uint64
	queue     []*pipelinedCall
	sent      map[uint64]*pipelinedCall
	cancelled []uint64

	unread        []uint64  // the first ID of each message after the newest one with a response
	lastMessageAt time.Time // also of one that only cancels calls

	lastSentAt  time.Time
	lastFirstID uint64 // of the last message
	lastOpen    int    // calls of the last message that have no response yet
	returning   int    // callers that have got a response, and have not called again
	returnBy    time.Time
}

type pipelinedCall struct {
	*gossipv1.PipelinedCall
	deadline time.Time
	done     chan struct{}
	peer     *peer.Peer // nil until the call is sent
	answer   *gossipv1.PipelinedAnswer
	err      error
}

// canPipeline reports whether a call has a small response, and nothing that only a call of its own could honour.
func canPipeline(ctx context.Context, method string, options []grpc.CallOption) bool {
	for _, option := range options {
		switch option := option.(type) {
		case grpc.StaticMethodCallOption, grpc.PeerCallOption, repeatable:
		case grpc.MaxRecvMsgSizeCallOption:
			if option.MaxRecvMsgSize != maxResponseBytes {
				return false
			}
		default:
			return false
		}
	}
	pairs, _ := metadata.FromOutgoingContext(ctx)
	switch service, name, _ := strings.Cut(strings.TrimPrefix(method, "/gossip.v1."), "/"); service {
	case "KeyValueService", "CounterService", "SetService", "EventService":
		return len(pairs) == 0 && !strings.HasPrefix(name, "List") && ctx.Err() == nil
	}
	return false
}

func (p *pipeline) intercept(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	if !p.isDisabled && canPipeline(ctx, method, options) {
		defer func() { p.mu.Lock(); p.calls--; p.mu.Unlock() }()
		if stream, call := p.enqueue(ctx, conn, method, request); call != nil {
			if err := p.await(ctx, stream, call, response, options); !errors.Is(err, errNotSent) {
				return err
			}
		}
	}
	return invoke(ctx, method, request, response, conn, options...)
}

// enqueue counts a call, and queues it unless it should be a unary call.
func (p *pipeline) enqueue(ctx context.Context, conn *grpc.ClientConn, method string, request any) (*callStream, *pipelinedCall) {
	message, _ := request.(proto.Message)
	encoded, err := proto.Marshal(message)
	size := len(encoded) + len(method) + callOverheadBytes
	p.mu.Lock()
	defer p.mu.Unlock()
	limit := maxStreamBytes
	if p.isLimited {
		limit = maxLimitedBytes
	}
	if p.calls++; message == nil || err != nil || size > min(maxPipelinedBytes, limit/8) {
		return nil, nil
	}
	if p.stream != nil && p.stream.bytes+size > limit {
		p.retire(p.stream)
	}
	if p.stream == nil && p.calls > 1 && time.Now().After(p.reopenAt) {
		p.stream = &callStream{changed: make(chan struct{}, 1), sent: map[uint64]*pipelinedCall{}}
		go p.run(conn, p.stream)
	}
	s := p.stream
	if s == nil || !p.isProven { // calls wait only for the successor of a stream that has worked
		return nil, nil
	}
	call := &pipelinedCall{PipelinedCall: &gossipv1.PipelinedCall{Method: method, Request: encoded}, done: make(chan struct{})}
	call.deadline, _ = ctx.Deadline()
	s.add(call, size)
	return s, call
}

func (s *callStream) add(call *pipelinedCall, size int) {
	s.lastID++
	call.Id = s.lastID
	s.queue, s.bytes, s.returning = append(s.queue, call), s.bytes+size, max(s.returning-1, 0)
	notify(s.changed)
}

// await returns what the unary call would have returned, or errNotSent.
func (p *pipeline) await(ctx context.Context, s *callStream, call *pipelinedCall, response any, options []grpc.CallOption) error {
	select {
	case <-call.done:
	case <-ctx.Done():
		p.cancel(s, call, ctx.Err())
	}
	for _, option := range options {
		if option, ok := option.(grpc.PeerCallOption); ok && call.peer != nil {
			*option.PeerAddr = *call.peer
		}
	}
	if call.answer == nil {
		return call.err
	}
	failure := new(statuspb.Status)
	if err := errors.Join(proto.Unmarshal(call.answer.GetStatus(), failure), proto.Unmarshal(call.answer.GetResponse(), response.(proto.Message))); err != nil {
		return status.Errorf(codes.Internal, "gossip: the response cannot be decoded: %v", err)
	}
	return status.ErrorProto(failure) // nil without a status
}

func (p *pipeline) cancel(s *callStream, call *pipelinedCall, cause error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	call.err = status.FromContextError(cause).Err()
	if s.sent[call.Id] != nil {
		delete(s.sent, call.Id)
		s.cancelled = append(s.cancelled, call.Id)
	}
	s.queue = slices.DeleteFunc(s.queue, func(other *pipelinedCall) bool { return other == call })
	notify(s.changed)
}

// retire lets a stream finish its calls. The caller holds the lock.
func (p *pipeline) retire(s *callStream) {
	if s.isClosing = true; p.stream == s {
		p.stream = nil
	}
	notify(s.changed)
}

// run serves a stream until it ends, and then fails its calls.
func (p *pipeline) run(conn *grpc.ClientConn, s *callStream) {
	err := p.receive(conn, s)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.retire(s); !errors.Is(err, io.EOF) || s.peer == nil {
		p.backoff = min(max(2*p.backoff, minReopenBackoff), maxReopenBackoff)
		if code := status.Code(err); len(s.sent) > 0 && (code == codes.Internal || code == codes.Unknown) {
			p.backoff = maxReopenBackoff // a proxy has reset this stream, and would reset the next one
		}
		p.isProven, p.reopenAt = false, time.Now().Add(p.backoff)
	} else {
		p.backoff = 0
	}
	for _, call := range s.queue {
		call.err = errNotSent
		close(call.done)
	}
	for _, call := range s.sent {
		// Without the stream's own status, whose reason would claim that the call had no effect.
		call.err = status.Errorf(codes.Unavailable, "gossip: the pipeline stream has ended: %v", err)
		close(call.done)
	}
	s.queue, s.sent = nil, nil
}

func (p *pipeline) receive(conn *grpc.ClientConn, s *callStream) error {
	ctx, cancel := context.WithCancel(p.ctx)
	defer cancel()
	timeout := time.AfterFunc(streamOpenTimeout, cancel)
	defer timeout.Stop()
	stream, err := gossipv1.NewPipelineServiceClient(conn).Call(ctx)
	if err != nil {
		return err
	}
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		p.mu.Lock()
		if s.peer == nil && timeout.Stop() {
			s.peer, _ = peer.FromContext(stream.Context())
			header, _ := stream.Header() // has arrived before the response
			p.isProven, p.isLimited = true, slices.ContainsFunc(header["server"], isNginx)
			go p.send(ctx, stream, s)
			go p.retireAfterGoAway(ctx, conn, s)
		}
		if response.Closing {
			p.retire(s)
		}
		s.deliver(response.Answers, time.Now())
		p.mu.Unlock()
	}
}

func isNginx(server string) bool {
	return strings.HasPrefix(server, "nginx") || strings.HasPrefix(server, "openresty")
}

// retireAfterGoAway keeps new calls off a connection that is draining, because a proxy soon closes that connection.
func (p *pipeline) retireAfterGoAway(ctx context.Context, conn *grpc.ClientConn, s *callStream) {
	if conn.WaitForStateChange(ctx, connectivity.Ready) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.retire(s)
	}
}

func (s *callStream) deliver(answers []*gossipv1.PipelinedAnswer, now time.Time) {
	if now.After(s.returnBy) { // further responses do not prolong the wait
		s.returning, s.returnBy = 0, now.Add(returnDelay)
	}
	for _, answer := range answers {
		for len(s.unread) > 0 && s.unread[0] <= answer.Id {
			s.unread = s.unread[1:]
		}
		if call := s.sent[answer.Id]; call != nil {
			delete(s.sent, answer.Id)
			if s.returning++; answer.Id >= s.lastFirstID {
				s.lastOpen--
			}
			call.answer = answer
			close(call.done)
		}
	}
	notify(s.changed)
}

func (p *pipeline) send(ctx context.Context, stream gossipv1.PipelineService_CallClient, s *callStream) {
	for {
		p.mu.Lock()
		request, wait := s.takeRequest(time.Now())
		isComplete := s.isClosing && len(s.queue) == 0
		p.mu.Unlock()
		if request != nil && stream.Send(request) != nil { // Recv returns the error
			return
		}
		if isComplete {
			_ = stream.CloseSend()
			return
		}
		if request == nil {
			var due <-chan time.Time
			if wait > 0 {
				due = time.After(wait)
			}
			select {
			case <-s.changed:
			case <-due:
			case <-ctx.Done():
				return
			}
		}
	}
}

// takeRequest returns the next message if one is due, or else for how long the queued calls wait.
func (s *callStream) takeRequest(now time.Time) (*gossipv1.PipelineServiceCallRequest, time.Duration) {
	if unread := len(s.unread); unread >= minBacklog && len(s.queue) < maxCallsPerMessage && !s.isClosing {
		if pause := min(time.Duration(unread)*backlogDelay, maxBacklogDelay) - now.Sub(s.lastMessageAt); pause > 0 {
			return nil, pause
		}
	}
	if len(s.queue) < maxCallsPerMessage && len(s.cancelled) == 0 {
		switch {
		case len(s.queue) == 0:
			return nil, 0
		case s.isClosing:
		case s.lastOpen >= max(len(s.queue), 2) && now.Sub(s.lastSentAt) < batchDelay:
			return nil, batchDelay - now.Sub(s.lastSentAt)
		case s.returning > 0 && now.Before(s.returnBy):
			return nil, s.returnBy.Sub(now)
		}
	}
	request := &gossipv1.PipelineServiceCallRequest{CancelledIds: s.cancelled}
	count := min(len(s.queue), maxCallsPerMessage)
	if count > 0 {
		s.lastSentAt, s.lastFirstID, s.lastOpen = now, s.queue[0].Id, count
		s.unread = append(s.unread, s.lastFirstID)
	}
	for _, call := range s.queue[:count] {
		if !call.deadline.IsZero() { // rounded up, so that the node never gives up before the caller
			call.TimeoutMs = uint32(min(max(call.deadline.Sub(now).Milliseconds(), 0)+1, math.MaxUint32))
		}
		call.peer, s.sent[call.Id] = s.peer, call
		request.Calls = append(request.Calls, call.PipelinedCall)
	}
	s.queue, s.cancelled, s.lastMessageAt = slices.Delete(s.queue, 0, count), nil, now
	return request, 0
}
