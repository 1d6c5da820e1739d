package gossip

import (
	"context"
	"errors"
	"iter"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// watchLimitBackoff is long because watches are long-lived, so a full node stays full.
const watchLimitBackoff = 2500 * time.Millisecond

const trialTimeout, maxTrialWatches = 5 * time.Second, 8

const trialPollInterval = 100 * time.Millisecond

// errRequestChanged ends keepStreaming, so that its caller can start again with another request.
var errRequestChanged = errors.New("the request has changed")

// finalError ends keepStreaming with its cause, even if the stream has worked.
type finalError struct{ error }

// maxStreams leaves room for calls on a Unix socket. A node limits the streams of each TCP connection itself, and a proxy may
// allow many more.
const maxStreams = 995

func newStreamLimitError() error {
	return newError(codes.ResourceExhausted, "MESSAGE_LIMIT", "this client already has %d streams, the limit for one connection; watch a common prefix, or create another client", maxStreams)
}

// keepStreaming calls run with the link in use until run returns nil, ctx ends, or a node rejects the first request.
// A stream that has worked once survives rejections, because a node's access file may be out of date.
func (c *Client) keepStreaming(ctx context.Context, name string, request proto.Message, run func(ctx context.Context, l *link, onResponse func()) error) error {
	if err := checkEncoding(request); err != nil {
		return err
	}
	defer c.streamCount.Add(-1)
	isBeyondLimit := c.streamCount.Add(1) > maxStreams
	ctx = metadata.AppendToOutgoingContext(ctx, "gossip-max-silence", strconv.FormatInt(chooseKeepalive(request), 10))
	stream := &openStream{ctx: ctx, request: proto.Clone(request)}
	c.streams.Store(stream, nil)
	defer c.streams.Delete(stream)
	failures, hasWorked := 0, false
	for {
		if err := c.throttle.admit(ctx, false); err != nil {
			return err
		}
		l, err := c.awaitLink(ctx)
		if err != nil {
			return err
		}
		if isBeyondLimit && !hasWorked && strings.HasPrefix(l.address, "unix:") {
			return newStreamLimitError()
		}
		// gRPC would reconnect a failed link by itself, and the stream would then have to move a second time.
		if err = l.state.Load().failure; err != nil {
			err = errors.New(err.Error()) // without its status, which is not about this stream
		} else if err = run(ctx, l, func() { failures, hasWorked = 0, true; stream.servedBy.Store(l) }); err == nil || err == errRequestChanged || ctx.Err() != nil {
			return err
		}
		if final, ok := errors.AsType[finalError](err); ok {
			return final.error
		}
		if !c.reportFailure(l, err) && (Reason(err) != "" || isPermanent(err)) && !hasWorked {
			return err
		}
		if Reason(err) == "UNAUTHENTICATED" {
			l.reportRejection(err)
		}
		if failures++; failures == 3 || failures == 1 && Reason(err) == "WATCH_LIMIT" { // a failover takes one or two attempts
			c.config.Logger.Warn("gossip: the "+name+" is interrupted; retrying", "error", err)
		}
		delay, _ := retryDelay(err)
		backoff := max(backoffAfter(failures), delay)
		if Reason(err) == "WATCH_LIMIT" {
			backoff = watchLimitBackoff + rand.N(time.Duration(min(failures, 5))*watchLimitBackoff)
		}
		if !l.awaitRetry(ctx, backoff) {
			return err
		}
	}
}

// tryStreams opens the client's streams at another node too, and returns an error unless that node accepts them all. A
// planned move is made only afterwards, so that it does no harm.
func (c *Client) tryStreams(l *link, withWatches bool) error {
	var watches, registrations []*openStream
	for key := range c.streams.Range {
		if stream := key.(*openStream); stream.isRegistration() {
			registrations = append(registrations, stream)
		} else if withWatches && len(watches) < maxTrialWatches {
			watches = append(watches, stream)
		}
	}
	for _, streams := range [][]*openStream{watches, registrations} { // the trial of a watch changes nothing
		verdicts, timeout := make(chan error, len(streams)), time.After(trialTimeout)
		for _, stream := range streams {
			go stream.try(l, verdicts)
		}
		for range streams {
			select {
			case err := <-verdicts:
				if err != nil {
					return err
				}
			case <-timeout:
				return errors.New("the node has not accepted a stream in time")
			}
		}
	}
	return nil
}

// openStream is a watch, a responder or a registration.
type openStream struct {
	ctx      context.Context
	request  proto.Message
	servedBy atomic.Pointer[link] // the link of the last response
}

func (s *openStream) isRegistration() bool {
	_, isHold := s.request.(*gossipv1.DiscoveryServiceHoldRequest)
	return isHold
}

func (s *openStream) try(l *link, verdicts chan<- error) {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	if s.isRegistration() {
		l.holds.Add(1)
		defer l.holds.Add(-1)
	}
	service, method, _ := strings.Cut(strings.TrimSuffix(string(proto.MessageName(s.request)), "Request"), "Service")
	call, err := l.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, "/"+service+"Service/"+method)
	if err == nil {
		_ = call.SendMsg(s.request) // RecvMsg returns the error
		err = call.RecvMsg(new(emptypb.Empty))
	}
	if verdicts <- err; err == nil && s.isRegistration() {
		// The end of this call would remove the instance, even at an old node that has stopped and cannot restore it.
		for !s.hasReached(l) && sleep(call.Context(), trialPollInterval) {
		}
		sleep(call.Context(), drainPeriod)
	}
}

// hasReached reports whether the stream's own call has had a response over a link, or over a later one.
func (s *openStream) hasReached(l *link) bool {
	served := s.servedBy.Load()
	return served != nil && served.state.Load().DialledAt >= l.state.Load().DialledAt
}

// responses yields the responses of a stream, and finally its error, which is io.EOF for the status OK.
func responses[T any](stream grpc.ServerStreamingClient[T], err error) iter.Seq2[*T, error] {
	return func(yield func(*T, error) bool) {
		for err == nil {
			var response *T
			if response, err = stream.Recv(); err == nil && !yield(response, nil) {
				return
			}
		}
		yield(nil, err)
	}
}
