package gossip

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	sequenceBlock = 8192 // a node skips more sequences than this after a crash
	maxBlocks     = 500
)

// block is a range of one origin's sequences. A node's last write before a crash is the last one of its block.
type block struct {
	nodeID             string
	generation, number uint64
}

type blockEnd struct {
	sequence uint64
	isPrefix bool // whether it also stands for earlier writes
	position int  // the order in which the blocks began
}

// ownWrites summarizes the writes of a client, for WaitForCopies. The comment of that method has the rules.
type ownWrites struct {
	mutex    sync.Mutex
	ends     map[block]blockEnd
	begun    int
	reported string // the lost writes that a wait has reported, which the next write drops
}

// isProvable reports whether a wait must cover the writes of a method. Hits and registrations are expendable.
func isProvable(method string, rule gossipv1.Retry) bool {
	return rule != gossipv1.Retry_RETRY_READ_ONLY && method != gossipv1.CounterService_Limit_FullMethodName &&
		!strings.HasPrefix(method, "/gossip.v1.DiscoveryService/")
}

// add records the session token in the response to a write.
func (w *ownWrites) add(response any) {
	written, ok := response.(interface{ GetSession() *gossipv1.Session })
	if !ok || len(written.GetSession().GetDots())+len(written.GetSession().GetComplete()) == 0 {
		return
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if w.ends == nil {
		w.ends = map[block]blockEnd{}
	}
	if w.reported != "" {
		w.dropReported()
	}
	for _, dot := range written.GetSession().Dots {
		w.addDot(dot, false)
	}
	for _, dot := range written.GetSession().Complete {
		w.addDot(dot, true)
	}
}

func (w *ownWrites) addDot(dot *gossipv1.Dot, isPrefix bool) {
	key := block{dot.GetOrigin().GetNodeId(), dot.GetOrigin().GetGeneration(), dot.Sequence / sequenceBlock}
	end, isKnown := w.ends[key]
	if !isKnown {
		if len(w.ends) == maxBlocks {
			delete(w.ends, w.listBlocks()[0])
			isPrefix = true
		}
		w.begun++
		end = blockEnd{sequence: dot.Sequence, position: w.begun}
	}
	end.isPrefix = end.isPrefix || isPrefix || end.sequence != dot.Sequence
	end.sequence = max(end.sequence, dot.Sequence)
	w.ends[key] = end
}

// listBlocks returns the blocks, oldest first.
func (w *ownWrites) listBlocks() []block {
	blocks := make([]block, 0, len(w.ends))
	for key := range w.ends {
		blocks = append(blocks, key)
	}
	slices.SortFunc(blocks, func(a, b block) int { return cmp.Compare(w.ends[a].position, w.ends[b].position) })
	return blocks
}

func (w *ownWrites) dropReported() {
	for _, lost := range strings.Split(w.reported, ",") {
		nodeID, numbers, _ := strings.Cut(lost, "/")
		var generation, first, last uint64
		_, _ = fmt.Sscanf(numbers, "%d:%d-%d", &generation, &first, &last) // a single write has no last
		for key, end := range w.ends {
			if key.nodeID == nodeID && key.generation == generation && first <= end.sequence && end.sequence <= max(first, last) {
				delete(w.ends, key)
			}
		}
	}
	w.reported = ""
}

// complete returns a wait that has no session with the client's writes. It still waits for all that the node holds.
func (w *ownWrites) complete(request *gossipv1.ClusterServiceWaitForCopiesRequest) *gossipv1.ClusterServiceWaitForCopiesRequest {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if request.GetSession() != nil || len(w.ends) == 0 {
		return request
	}
	completed := &gossipv1.ClusterServiceWaitForCopiesRequest{AllWrites: true, Session: &gossipv1.Session{}}
	proto.Merge(completed, request)
	for _, key := range w.listBlocks() {
		end := w.ends[key]
		dot := &gossipv1.Dot{Origin: &gossipv1.Origin{NodeId: key.nodeID, Generation: key.generation}, Sequence: end.sequence}
		completed.Session.Dots = append(completed.Session.Dots, dot)
		if end.isPrefix {
			completed.Session.Complete = append(completed.Session.Complete, dot)
		}
	}
	return completed
}

// recordWait notes the lost writes in the error of a wait.
func (w *ownWrites) recordWait(err error) {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Reason == "SESSION_LOST" {
			w.mutex.Lock()
			w.reported = info.Metadata["lost"]
			w.mutex.Unlock()
		}
	}
}

// uploadStream records the writes of PutMany.
type uploadStream struct {
	grpc.ClientStream
	writes *ownWrites
}

func (s uploadStream) RecvMsg(response any) error {
	err := s.ClientStream.RecvMsg(response)
	if err == nil {
		s.writes.add(response)
	}
	return err
}
