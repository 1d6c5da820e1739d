package gossip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	defaultQueryTimeout = 5 * time.Second
	resultGrace         = 2 * time.Second // after a query's timeout, before the client gives up on its node
	maxAnswerBytes      = 64 << 10
	maxRunningHandlers  = 32
	maxRecentQueries    = 256  // behind a proxy, a responder may reconnect to another member that has the same query
	maxClockDrift       = 1e-4 // between the rates of this process's clock and the node's
)

// Query describes a query. Only Name is required.
type Query struct {
	// Name selects the responders.
	Name string
	// Payload is the handlers' input.
	Payload *gossipv1.Value
	// Timeout is how long the members have to answer. The default is 5 seconds.
	Timeout *durationpb.Duration
}

// AskOption selects the members that Ask asks. An empty selection is an error, and never means all members.
type AskOption func(*askOptions)

type askOptions struct {
	nodeIDs []string
	tags    map[string]string
	isEmpty bool
}

// OnNodes asks only these members.
func OnNodes(nodeIDs ...string) AskOption {
	return func(o *askOptions) { o.nodeIDs, o.isEmpty = nodeIDs, o.isEmpty || len(nodeIDs) == 0 }
}

// OnTags asks only the members that have all these tags.
func OnTags(tags map[string]string) AskOption {
	return func(o *askOptions) { o.tags, o.isEmpty = tags, o.isEmpty || len(tags) == 0 }
}

// Answer is one member's answer.
type Answer = gossipv1.QueryAnswer

// QueryResult is the result of a query.
type QueryResult struct {
	// Answers has one answer for each addressed member, in order of arrival.
	Answers []*Answer
	// OK is true if all handlers have succeeded and, unless the query named its members, the node was in sync.
	OK bool
	// Skipped are the members that match, but were not asked because they were already dead.
	Skipped []string
	// Sync is the asking node's sync state.
	Sync *gossipv1.SyncState
}

// QueryHandler answers a query. Its context ends at the query's deadline. An error or a panic makes the answer FAILED.
type QueryHandler func(ctx context.Context, payload []byte) ([]byte, error)

// Payload converts bytes to a query's payload, which is text if they are valid UTF-8.
func Payload(data []byte) *gossipv1.Value {
	if utf8.Valid(data) {
		return &gossipv1.Value{Kind: &gossipv1.Value_Text{Text: string(data)}}
	}
	return binary(data)
}

// Ask asks all live members, or some, and returns as soon as each has answered, died or timed out. It also passes each
// answer to onAnswer as it arrives, unless onAnswer is nil.
//
// A member's failure is an answer, not an error. Ask never retries, because that would run the handlers again. After an
// error, the result has the answers so far.
func (c *Client) Ask(ctx context.Context, query *Query, onAnswer func(*Answer), options ...AskOption) (QueryResult, error) {
	selection := applyOptions(options)
	if query == nil || selection.isEmpty {
		return QueryResult{}, newError(codes.InvalidArgument, "INVALID_ARGUMENT", "the query, OnNodes or OnTags is empty; give it a value, or omit the option to ask all")
	}
	request := &gossipv1.QueryServiceAskRequest{Name: query.Name, Payload: query.Payload, Timeout: query.Timeout, NodeIds: selection.nodeIDs, Tags: selection.tags}
	ctx, cancel := context.WithTimeout(ctx, max(cmp.Or(query.Timeout.AsDuration(), defaultQueryTimeout), 0)+resultGrace)
	defer cancel()
	var result QueryResult
	addressed := -1
	for response, err := range responses(c.Query.Ask(ctx, request)) {
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			c.requestCheck()
			return result, err
		}
		if len(response.NodeIds) > 0 {
			addressed, result.Skipped, result.Sync = len(response.NodeIds), response.SkippedNodeIds, response.Sync
		}
		for _, answer := range response.Answers {
			result.Answers = append(result.Answers, answer)
			if onAnswer != nil {
				onAnswer(answer)
			}
		}
	}
	if len(result.Answers) != addressed {
		return result, errors.New("gossip: the stream was closed before all members had answered")
	}
	hasFailure := slices.ContainsFunc(result.Answers, func(a *Answer) bool { return a.Status != gossipv1.AnswerStatus_ANSWER_STATUS_OK })
	result.OK = !hasFailure && (len(request.NodeIds) > 0 || result.Sync.GetStatus() == gossipv1.SyncStatus_SYNC_STATUS_IN_SYNC)
	return result, nil
}

// Respond answers the queries of a name on behalf of the client's node, which must be its only address. Up to 32
// handlers run concurrently.
//
// Respond blocks until ctx ends, the client is closed, or the node rejects the responder. It waits out any outage.
func (c *Client) Respond(ctx context.Context, name string, handler QueryHandler) error {
	if len(c.sources) > 1 || c.sources[0].srvName != "" {
		return errors.New("gossip: a responder answers for one node; create a client with only its address")
	}
	if handler == nil {
		return errors.New("gossip: the handler is nil")
	}
	r := responder{client: c, handler: handler, slots: make(chan struct{}, maxRunningHandlers)}
	request := &gossipv1.QueryServiceRespondRequest{Name: name}
	return c.keepStreaming(ctx, "responder for "+name, request, func(ctx context.Context, l *link, onResponse func()) error {
		l.responders.Add(1)
		defer l.responders.Add(-1)
		ctx, cancel := bind(ctx, l.trusted)
		defer cancel()
		stub := gossipv1.NewQueryServiceClient(l.conn)
		reading, readAt := math.Inf(-1), time.Now() // the least delayed reading of the node's clock
		for response, err := range responses(stub.Respond(ctx, request)) {
			if err != nil {
				return err
			}
			onResponse()
			now := time.Now()
			reading, readAt = max(response.ClockSeconds, reading+now.Sub(readAt).Seconds()*(1-maxClockDrift)), now
			toLocal := func(seconds float64) time.Time { return now.Add(time.Duration((seconds - reading) * 1e9)) }
			if query := response.Query; query != nil && !slices.Contains(r.recent, query.Id) {
				r.recent = append(r.recent[max(len(r.recent)-maxRecentQueries, 0):], query.Id)
				go r.answer(ctx, query, toLocal(query.StartBySeconds), toLocal(response.ClockSeconds).Add(query.Timeout.AsDuration()))
			}
		}
		return io.EOF
	})
}

type responder struct {
	client  *Client
	handler QueryHandler
	slots   chan struct{}
	recent  []string
}

func (r *responder) answer(ctx context.Context, query *gossipv1.Query, startBy, deadline time.Time) {
	if !time.Now().Before(startBy) {
		return
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	answer := &gossipv1.QueryServiceAnswerRequest{Name: query.Name, Id: query.Id, NodeId: query.NodeId}
	select {
	case r.slots <- struct{}{}:
		output, err := r.runHandler(ctx, append(query.Payload.GetData(), query.Payload.GetText()...))
		<-r.slots
		if len(output) > maxAnswerBytes {
			output, err = nil, fmt.Errorf("the answer has %d bytes; at most %d are allowed", len(output), maxAnswerBytes)
		}
		if answer.Payload = Payload(output); err != nil {
			answer.Error = cmp.Or(strings.ToValidUTF8(fmt.Sprintf("%.1000s", err), "?"), "the handler has failed")
		}
	default:
		answer.IsBusy = true
	}
	// Any node forwards the answer. The responder's own connection may have aged, and would then redial an unchecked node.
	_, _ = gossipv1.NewQueryServiceClient(r.client.current.Load().conn).Answer(ctx, answer) // the asker sees the failure
}

func (r *responder) runHandler(ctx context.Context, payload []byte) (output []byte, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v", cause)
		}
	}()
	return r.handler(ctx, payload)
}
