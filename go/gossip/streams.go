package gossip

import (
	"context"
	"errors"
	"iter"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// watchLimitBackoff is long because watches are long-lived, so a full node stays full.
const watchLimitBackoff = 2500 * time.Millisecond

// keepStreaming calls run with the link in use until run returns nil, ctx ends, or a node rejects the first request.
// A stream that has worked once survives rejections, because a node's access file may be out of date.
func (c *Client) keepStreaming(ctx context.Context, name string, request proto.Message, run func(ctx context.Context, l *link, onResponse func()) error) error {
	if err := checkEncoding(request); err != nil {
		return err
	}
	ctx = metadata.AppendToOutgoingContext(ctx, "gossip-max-silence", "20") // proxies close idle streams
	c.streams.Add(1)
	defer c.streams.Add(-1)
	failures, hasWorked := 0, false
	for {
		l, err := c.awaitLink(ctx)
		if err != nil {
			return err
		}
		// gRPC would reconnect a failed link by itself, and the stream would then have to move a second time.
		if err = l.state.Load().failure; err != nil {
			err = errors.New(err.Error()) // without its status, which is not about this stream
		} else if err = run(ctx, l, func() { failures, hasWorked = 0, true }); err == nil || ctx.Err() != nil {
			return err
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
		backoff := backoffAfter(failures)
		if Reason(err) == "WATCH_LIMIT" {
			backoff = watchLimitBackoff + rand.N(time.Duration(min(failures, 5))*watchLimitBackoff)
		}
		if !l.awaitRetry(ctx, backoff) {
			return err
		}
	}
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
