package gossip

import (
	"context"
	"errors"
	"hash/maphash"
	"iter"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// watchLimitBackoff is long because watches are long-lived, so a full node stays full.
const watchLimitBackoff = 2500 * time.Millisecond

// WatchPrefix yields a SNAPSHOT event for each key with a prefix, then CURRENT, and then every change. After a failover
// it yields RESET: discard all entries, because a new snapshot follows.
//
// The sequence ends with ctx, or after an error that a retry cannot fix. It waits out any outage.
func (c *Client) WatchPrefix(ctx context.Context, prefix string) iter.Seq2[*gossipv1.KeyValueServiceWatchResponse, error] {
	const reset = gossipv1.KeyValueEventKind_KEY_VALUE_EVENT_KIND_RESET
	return func(yield func(*gossipv1.KeyValueServiceWatchResponse, error) bool) {
		token, hasYielded := "", false
		request := &gossipv1.KeyValueServiceWatchRequest{Prefix: prefix, AllowBatches: true}
		err := c.keepStreaming(ctx, "watch of "+prefix, request, func(ctx context.Context, l *link, onResponse func()) error {
			ctx, cancel := bind(ctx, l.inUse)
			defer cancel()
			// An interrupted snapshot has no token, and without a token the node sends no RESET.
			needsReset := hasYielded && token == ""
			request.ResumeToken = token
			for event, err := range unbatch(responses(gossipv1.NewKeyValueServiceClient(l.conn).Watch(ctx, request))) {
				if err != nil {
					return err
				}
				onResponse()
				if event.Kind == gossipv1.KeyValueEventKind_KEY_VALUE_EVENT_KIND_UNSPECIFIED { // a keepalive
					continue
				}
				if event.ResumeToken != "" || event.Kind == reset {
					token = event.ResumeToken
				}
				if needsReset && !yield(&gossipv1.KeyValueServiceWatchResponse{Kind: reset}, nil) || !yield(event, nil) {
					break
				}
				needsReset, hasYielded = false, true
			}
			return nil
		})
		if err != nil && ctx.Err() == nil {
			yield(nil, err)
		}
	}
}

// WatchService yields the healthy instances of a service that have all the tags, initially and after every change. It
// ends like WatchPrefix.
func (c *Client) WatchService(ctx context.Context, service string, tags ...string) iter.Seq2[[]*gossipv1.Instance, error] {
	return func(yield func([]*gossipv1.Instance, error) bool) {
		hasSyncedList := false
		request := &gossipv1.DiscoveryServiceWatchRequest{Service: service, Tags: tags, ReportSync: true, AllowParts: true, AllowDeltas: true}
		instances := instanceList{seed: maphash.MakeSeed()}
		err := c.keepStreaming(ctx, "watch of "+service, request, func(ctx context.Context, l *link, onResponse func()) error {
			ctx, cancel := bind(ctx, l.inUse)
			defer cancel()
			for list, err := range responses(gossipv1.NewDiscoveryServiceClient(l.conn).Watch(ctx, request)) {
				if err != nil {
					return err
				}
				onResponse()
				if list.Unchanged { // a keepalive
					continue
				}
				instances.apply(list)
				// A node that has restarted alone knows too few instances, so the previous list is better.
				hasSynced := list.Sync == nil || list.Sync.HasSynced
				if list.HasMore || hasSyncedList && !hasSynced {
					continue
				}
				hasSyncedList = hasSynced
				if !yield(instances.snapshot(), nil) {
					break
				}
			}
			return nil
		})
		if err != nil && ctx.Err() == nil {
			yield(nil, err)
		}
	}
}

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

// unbatch replaces each batch with its responses.
func unbatch[T interface{ GetBatch() []T }](messages iter.Seq2[T, error]) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		for message, err := range messages {
			batch := message.GetBatch()
			if len(batch) == 0 {
				batch = []T{message}
			}
			for _, response := range batch {
				if !yield(response, err) {
					return
				}
			}
		}
	}
}
