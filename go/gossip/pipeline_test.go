package gossip

import (
	"testing"
	"time"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// simulateCallers runs callers that call again after each response, in virtual time. They start one after the other, behind
// some calls that never end. It returns the size of the last message, and the longest time for which a call was queued.
func simulateCallers(callers, blocked int) (size int, longestWait time.Duration) {
	const step, latency = 10 * time.Microsecond, 5 * time.Millisecond
	s, now := &callStream{sent: map[uint64]*pipelinedCall{}}, time.Unix(0, 0)
	call := func() {
		s.add(&pipelinedCall{PipelinedCall: new(gossipv1.PipelinedCall), done: make(chan struct{})}, 0)
	}
	for range blocked {
		call()
	}
	s.takeRequest(now)
	now = now.Add(batchDelay)
	responses, queuedAt := map[time.Time][]*gossipv1.PipelinedAnswer{}, map[uint64]time.Time{}
	for idle, end := callers, now.Add(20*latency); now.Before(end); now = now.Add(step) {
		if answers := responses[now]; answers != nil {
			s.deliver(answers, now)
			idle += len(answers)
		} else if idle > 0 {
			call()
			idle, queuedAt[s.lastID] = idle-1, now
		}
		if request, _ := s.takeRequest(now); request != nil {
			for _, sent := range request.Calls {
				responses[now.Add(latency)] = append(responses[now.Add(latency)], &gossipv1.PipelinedAnswer{Id: sent.Id})
				size, longestWait = len(request.Calls), max(longestWait, now.Sub(queuedAt[sent.Id]))
			}
		}
	}
	return size, longestWait
}

func TestCallsDoNotQueueUpAtANodeThatReadsFewMessages(t *testing.T) {
	type message struct {
		*gossipv1.PipelineServiceCallRequest
		sentAt time.Time
	}
	s, now := &callStream{sent: map[uint64]*pipelinedCall{}}, time.Unix(0, 0)
	var unread []message
	var longestWait time.Duration
	for step := range 2000 { // a call in each millisecond, and the node reads a message in every 20th
		now = now.Add(time.Millisecond)
		s.add(&pipelinedCall{PipelinedCall: new(gossipv1.PipelinedCall), done: make(chan struct{})}, 0)
		if request, _ := s.takeRequest(now); request != nil {
			unread = append(unread, message{request, now})
		}
		if step%20 == 0 && len(unread) > 0 {
			for _, call := range unread[0].Calls {
				s.deliver([]*gossipv1.PipelinedAnswer{{Id: call.Id}}, now)
			}
			longestWait, unread = max(longestWait, now.Sub(unread[0].sentAt)), unread[1:]
		}
	}
	if longestWait == 0 || longestWait > 250*time.Millisecond {
		t.Error("a message was unread for", longestWait)
	}
}

func TestBusyCallersShareOneMessageAndALoneCallerNeverWaits(t *testing.T) {
	for _, blocked := range []int{0, 5} {
		if size, wait := simulateCallers(32, blocked); size != 32 || wait > batchDelay+returnDelay {
			t.Error("32 callers:", size, wait)
		}
		if size, wait := simulateCallers(1, blocked); size != 1 || wait > 0 {
			t.Error("a lone caller:", size, wait)
		}
	}
}
