package gossip

import (
	"context"
	"errors"
	"iter"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// These are in seconds.
const (
	// A keepalive may be this late. The time doubles until the stream has caught up, since a link may be slow.
	keepaliveTolerance = 5
	// A stream and the heartbeats must disagree for this long, because one node's reports do not arrive together.
	partitionConfirmation = 2
)

var (
	errStreamSilent      = errors.New("gossip: the stream's node does not respond")
	errStreamPartitioned = errors.New("gossip: the stream's node is partitioned from its cluster")
)

// chooseKeepalive returns the seconds between a stream's keepalives. Proxies close idle streams, and a mirror must soon
// notice a hung node.
func chooseKeepalive(request any) int64 {
	if _, isKeyWatch := request.(*gossipv1.KeyValueServiceWatchRequest); isKeyWatch {
		return 5
	}
	return 20
}

// watchdog notices that a stream's own node has failed, although the heartbeats are healthy. A proxy or mesh may choose a
// node for each call, and opening the stream again is then the only way to move it.
type watchdog struct {
	silences, silentSeconds  atomic.Int64
	isWaiting, isPartitioned atomic.Bool
}

// guardResponses is like responses, for a call that also ends with its link, or when the watchdog gives it up. The request
// must set ReportSync.
func guardResponses[Q, R any](ctx context.Context, l *link, w *watchdog, open func(context.Context, Q, ...grpc.CallOption) (grpc.ServerStreamingClient[R], error), request Q) iter.Seq2[*R, error] {
	return func(yield func(*R, error) bool) {
		ctx, cancel := bind(ctx, l.inUse)
		defer cancel()
		ctx = w.guardCall(ctx, l, request)
		for response, err := range responses(open(ctx, request)) {
			if cause := context.Cause(ctx); err != nil && (cause == errStreamSilent || cause == errStreamPartitioned) {
				err = cause
			}
			w.onResponse(any(response).(interface{ GetSync() *gossipv1.SyncState }).GetSync())
			if !yield(response, err) {
				return
			}
			w.isWaiting.Store(true)
		}
	}
}

// guardCall returns a context that also ends, with a cause, when the watchdog gives a new call up. The caller must cancel ctx.
func (w *watchdog) guardCall(ctx context.Context, l *link, request any) context.Context {
	ctx, giveUp := context.WithCancelCause(ctx)
	w.silentSeconds.Store(0)
	w.isPartitioned.Store(false)
	w.isWaiting.Store(true)
	go func() { giveUp(w.awaitFailure(ctx, l, chooseKeepalive(request))) }()
	return ctx
}

func (w *watchdog) onResponse(state *gossipv1.SyncState) {
	w.isWaiting.Store(false)
	w.silentSeconds.Store(0)
	if state == nil {
		return
	}
	w.silences.Store(0)
	switch state.Status {
	case gossipv1.SyncStatus_SYNC_STATUS_ISOLATED, gossipv1.SyncStatus_SYNC_STATUS_MINORITY, gossipv1.SyncStatus_SYNC_STATUS_GAVE_UP:
		w.isPartitioned.Store(true)
	default:
		w.isPartitioned.Store(false)
	}
}

// awaitFailure counts ticks, which leaves out the time in which this process was frozen.
func (w *watchdog) awaitFailure(ctx context.Context, l *link, keepalive int64) error {
	for partitionedSeconds := 0; sleep(ctx, time.Second); {
		node := l.state.Load()
		isSuspect := w.isWaiting.Load() && node.Report.NodeID != "" && node.Report.Sync == "in_sync" && node.IsServing(clock())
		if !isSuspect {
			w.silentSeconds.Store(0)
		} else if w.silentSeconds.Add(1) >= keepalive+keepaliveTolerance<<w.silences.Load() {
			w.silences.Add(1)
			return errStreamSilent
		}
		if !isSuspect || !w.isPartitioned.Load() {
			partitionedSeconds = 0
		} else if partitionedSeconds++; partitionedSeconds >= partitionConfirmation {
			return errStreamPartitioned
		}
	}
	return nil
}
