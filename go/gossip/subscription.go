package gossip

import (
	"cmp"
	"context"
	"iter"
	"maps"
	"slices"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const maxPositionOrigins, maxRecentEvents = 10_000, 10_000

// Subscribe yields CURRENT, and then an EVENT for each event of the topics. A topic that ends in * is a prefix. A failover
// repeats no event. If events may have been lost, it yields RESET, and CURRENT again. That includes a token that
// has lost some topics. It ends like WatchPrefix.
func (c *Client) Subscribe(ctx context.Context, topics ...string) iter.Seq2[*gossipv1.EventServiceSubscribeResponse, error] {
	return func(yield func(*gossipv1.EventServiceSubscribeResponse, error) bool) {
		request := &gossipv1.EventServiceSubscribeRequest{Topics: topics, ReportPosition: true, AllowBatches: true, ReportSync: true}
		guard := new(watchdog)
		seen := &position{sequences: map[origin]uint64{}, recent: map[eventName]bool{}}
		err := c.keepStreaming(ctx, "subscription", request, func(ctx context.Context, l *link, onResponse func()) error {
			if request.ResumeToken != "" {
				request.Before = seen.listDots()
			}
			hasResponse := false
			for response, err := range unbatch(guardResponses(ctx, l, guard, gossipv1.NewEventServiceClient(l.conn).Subscribe, request)) {
				if err != nil {
					return markDenial(err, !hasResponse)
				}
				onResponse()
				hasResponse = true
				request.ResumeToken = cmp.Or(response.ResumeToken, request.ResumeToken)
				if seen.advance(response) && !yield(response, nil) {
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

type origin struct {
	nodeID     string
	generation uint64
}

type eventName struct{ topic, requestID string }

// position is what a subscriber has received, which the next node then leaves out.
type position struct {
	sequences map[origin]uint64
	// A publisher's retry at another node is a second event with the same name, and each node delivers one of the two.
	recent map[eventName]bool
	order  []eventName
}

// advance records a response, and returns whether the application should get it.
func (p *position) advance(response *gossipv1.EventServiceSubscribeResponse) bool {
	for _, dot := range slices.Concat(response.Before, response.Position, []*gossipv1.Dot{response.Event.GetDot()}) {
		if key := (origin{dot.GetOrigin().GetNodeId(), dot.GetOrigin().GetGeneration()}); dot != nil {
			p.sequences[key] = max(p.sequences[key], dot.Sequence)
		}
	}
	if len(p.sequences) > maxPositionOrigins {
		delete(p.sequences, slices.MinFunc(slices.Collect(maps.Keys(p.sequences)), func(a, b origin) int { return cmp.Compare(a.generation, b.generation) }))
	}
	switch response.Kind {
	case gossipv1.SubscriptionEventKind_SUBSCRIPTION_EVENT_KIND_EVENT:
		return p.isNew(response.Event)
	case gossipv1.SubscriptionEventKind_SUBSCRIPTION_EVENT_KIND_RESET:
		return response.ResetCause != gossipv1.ResetCause_RESET_CAUSE_EVENTS_MAY_REPEAT
	}
	return response.Kind == gossipv1.SubscriptionEventKind_SUBSCRIPTION_EVENT_KIND_CURRENT
}

func (p *position) isNew(event *gossipv1.Event) bool {
	name := eventName{event.Topic, event.RequestId}
	if name.requestID == "" || p.recent[name] {
		return name.requestID == ""
	}
	p.recent[name], p.order = true, append(p.order, name)
	if len(p.order) > maxRecentEvents {
		delete(p.recent, p.order[0])
		p.order = p.order[1:]
	}
	return true
}

func (p *position) listDots() (dots []*gossipv1.Dot) {
	for key, sequence := range p.sequences {
		dots = append(dots, &gossipv1.Dot{Origin: &gossipv1.Origin{NodeId: key.nodeID, Generation: key.generation}, Sequence: sequence})
	}
	return dots
}
