package gossip

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	maxUnconfirmed = 4096
	lossRetention  = 30 * time.Second // for which a lost write that nobody repeats fails all waits
)

// ownWrites has all writes of a client, so that a WaitForCopies without a session proves them at any node.
//
// Such a wait cannot tell its callers apart. So after one caller has learned of a loss and has written again, the loss stays
// until the other lost writes have been made again too, or until their callers have had the time to wait.
type ownWrites struct {
	mutex       sync.Mutex
	all         writeSummary
	count       uint64
	unconfirmed []ownWrite
	loss        *reportedLoss
}

type ownWrite struct {
	number  uint64
	dot     *gossipv1.Dot
	subject string // the key or topic, by which a repetition is recognized. Empty for an upload
}

type lostRange struct {
	origin
	first, last uint64
}

type reportedLoss struct {
	ranges     []lostRange
	owed       map[string]int // the writes that have not been made again, by subject
	endsAt     time.Time
	hasWritten bool // without a write in between, merely repeating a failed wait cannot succeed
}

func (l *reportedLoss) hasWrite(writer origin, sequence uint64) bool {
	return slices.ContainsFunc(l.ranges, func(r lostRange) bool { return r.origin == writer && r.first <= sequence && sequence <= r.last })
}

// isProvable reports whether a wait must cover the writes of a method. Hits and registrations are expendable.
func isProvable(method string, rule gossipv1.Retry) bool {
	return rule != gossipv1.Retry_RETRY_READ_ONLY && method != gossipv1.CounterService_Limit_FullMethodName &&
		!strings.HasPrefix(method, "/gossip.v1.DiscoveryService/")
}

// add records the session token in the response to a write.
func (w *ownWrites) add(request, response any) {
	written, ok := response.(interface{ GetSession() *gossipv1.Session })
	if !ok {
		return
	}
	dots := slices.Concat(written.GetSession().GetComplete(), written.GetSession().GetDots())
	if len(dots) == 0 {
		return
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.all.addSession(written.GetSession())
	w.count++
	if applied, _ := response.(*gossipv1.KeyValueServiceApplyResponse); applied.GetConflict() != nil {
		return
	}
	subject := findSubject(request)
	w.unconfirmed = append(w.unconfirmed[max(len(w.unconfirmed)+1-maxUnconfirmed, 0):], ownWrite{w.count, dots[len(dots)-1], subject})
	if w.loss != nil {
		w.loss.hasWritten = true
		_, isPut := request.(*gossipv1.KeyValueServicePutRequest)
		if w.loss.owed[subject]--; isPut || w.loss.owed[subject] <= 0 {
			delete(w.loss.owed, subject)
		}
	}
}

func findSubject(request any) string {
	switch request := request.(type) {
	case interface{ GetKey() string }:
		return request.GetKey()
	case interface{ GetTopic() string }:
		return request.GetTopic()
	case *gossipv1.KeyValueServiceApplyRequest:
		if puts := request.GetPuts(); len(puts) > 0 {
			return puts[0].GetKey()
		}
	}
	return ""
}

// startWait gives a wait that has no session the client's writes. It still waits for all that the node holds. The returned
// function takes the wait's result.
func (w *ownWrites) startWait(request *gossipv1.ClusterServiceWaitForCopiesRequest) (*gossipv1.ClusterServiceWaitForCopiesRequest, func(error)) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if loss := w.loss; loss != nil && loss.hasWritten && (len(loss.owed) == 0 || time.Now().After(loss.endsAt)) {
		maps.DeleteFunc(w.all.ends, func(key block, end blockEnd) bool {
			return loss.hasWrite(origin{key.nodeID, key.generation}, end.sequence)
		})
		w.loss = nil
	}
	var covered uint64
	if request.GetSession() == nil && len(w.all.ends) > 0 {
		completed := &gossipv1.ClusterServiceWaitForCopiesRequest{AllWrites: true, Session: w.all.buildSession()}
		proto.Merge(completed, request)
		request, covered = completed, w.count
	}
	return request, func(err error) { w.finishWait(covered, err) }
}

func (w *ownWrites) finishWait(covered uint64, err error) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for err == nil && len(w.unconfirmed) > 0 && w.unconfirmed[0].number <= covered {
		w.unconfirmed = w.unconfirmed[1:]
	}
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Reason == "SESSION_LOST" && covered > 0 {
			w.recordLoss(info.Metadata["lost"])
		}
	}
}

func (w *ownWrites) recordLoss(ranges string) {
	if w.loss == nil {
		w.loss = &reportedLoss{owed: map[string]int{}, endsAt: time.Now().Add(lossRetention)}
	}
	for text := range strings.SplitSeq(ranges, ",") {
		var lost lostRange
		lost.nodeID, text, _ = strings.Cut(text, "/")
		_, _ = fmt.Sscanf(text, "%d:%d-%d", &lost.generation, &lost.first, &lost.last) // a single write has no last
		if lost.last = max(lost.first, lost.last); !slices.Contains(w.loss.ranges, lost) {
			w.loss.ranges, w.loss.hasWritten = append(w.loss.ranges, lost), false
		}
	}
	isShared := len(w.unconfirmed) > 1 // a single write can only be that of this wait's caller
	w.unconfirmed = slices.DeleteFunc(w.unconfirmed, func(write ownWrite) bool {
		writer := write.dot.GetOrigin()
		isLost := w.loss.hasWrite(origin{writer.GetNodeId(), writer.GetGeneration()}, write.dot.Sequence)
		if isLost && isShared {
			w.loss.owed[write.subject]++
		}
		return isLost
	})
}

// uploadStream records the writes of PutMany.
type uploadStream struct {
	grpc.ClientStream
	writes *ownWrites
}

func (s uploadStream) RecvMsg(response any) error {
	err := s.ClientStream.RecvMsg(response)
	if err == nil {
		s.writes.add(nil, response)
	}
	return err
}
