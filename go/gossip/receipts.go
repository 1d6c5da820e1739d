package gossip

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	sequenceBlock = 8192 // a node that keeps its origin after a crash skips more sequences than this
	maxBlocks     = 500
	maxEvents     = 1000 // a node does not confirm a list of this length, so dropping from it hides no loss
)

var errNoReceipt = status.Error(codes.InvalidArgument,
	"gossip: a wait for copies needs the receipt of its writes; make the writes and the wait with one context from WithReceipt")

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

// MergeReceipts combines the Session of several writes' responses into one for a read or for WaitForCopies. Its size is
// bounded. It is nil without any write.
func MergeReceipts(receipts ...*gossipv1.Session) *gossipv1.Session {
	var summary writeSummary
	var latest uint64
	for _, receipt := range receipts {
		summary.addSession(receipt)
		latest = max(latest, receipt.GetClock())
	}
	merged := summary.buildSession()
	if merged != nil {
		merged.Clock = latest
	}
	return merged
}

// WithReceipt returns a context with a new receipt, for one request of your service. The writes that are made with that
// context are added to the receipt. Its later calls see those writes at any node, and its WaitForCopies waits for them.
// That includes the calls of stubs, unless their request has a Session. After a write that is lost, or whose
// outcome is unknown, every wait fails, so repeat the writes with a new receipt.
func WithReceipt(ctx context.Context) context.Context {
	return context.WithValue(ctx, receiptKey{}, new(receipt))
}

type receiptKey struct{}

// receipt has the writes of a context. Its methods accept nil.
type receipt struct {
	mu     sync.Mutex
	writes writeSummary
	clock  uint64
	isUsed bool // also by a write that changed nothing, such as the delete of a missing key

	unknownWrites atomic.Int64 // including the uploads whose outcome has not been read yet
}

func findReceipt(ctx context.Context) *receipt {
	found, _ := ctx.Value(receiptKey{}).(*receipt)
	return found
}

func (r *receipt) add(session *gossipv1.Session) {
	if r != nil {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.writes.addSession(session)
		r.clock, r.isUsed = max(r.clock, session.GetClock()), true
	}
}

func (r *receipt) countUnknown(change int64) {
	if r != nil {
		r.unknownWrites.Add(change)
	}
}

// checkProvable fails if a wait for a session would leave out a write that may be in effect.
func checkProvable(session *gossipv1.Session) error {
	if !session.GetIsPartial() {
		return nil
	}
	return newError(codes.DataLoss, "SESSION_LOST", "a write of this receipt has an unknown outcome or no longer fits into it, so no "+
		"wait for copies can prove it; repeat the writes with a context from WithCopies, or with a new one from WithReceipt")
}

// attachTo returns a request with the receipt as its session, unless the request has its own, or takes none.
func (r *receipt) attachTo(request any) any {
	message, ok := request.(interface {
		proto.Message
		GetSession() *gossipv1.Session
	})
	if r == nil || !ok || message.GetSession() != nil || !message.ProtoReflect().IsValid() {
		return request
	}
	r.mu.Lock()
	session, clock, isUsed := cmp.Or(r.writes.buildSession(), new(gossipv1.Session)), r.clock, r.isUsed
	r.mu.Unlock()
	session.IsPartial = session.IsPartial || r.unknownWrites.Load() > 0
	if !isUsed && !session.IsPartial {
		return request
	}
	session.Clock = clock
	attached := proto.Clone(message).ProtoReflect() // the caller may send its message again with another context
	attached.Set(attached.Descriptor().Fields().ByName("session"), protoreflect.ValueOfMessage(session.ProtoReflect()))
	return attached.Interface()
}

// receiptStream sends a receipt with the requests of a stub's stream.
type receiptStream struct {
	grpc.ClientStream
	receipt *receipt
}

func (s receiptStream) SendMsg(request any) error {
	return s.ClientStream.SendMsg(s.receipt.attachTo(request))
}

// writeSummary stands for any number of writes. The comment of WaitForCopies has the rules.
type writeSummary struct {
	ends  map[block]blockEnd
	begun int
	// Whether it leaves out a write.
	isPartial bool
	// For each origin, one range that spans its events. Entries are replaced and never changed, so sessions share them.
	events []*gossipv1.EventRange
}

func (w *writeSummary) addSession(session *gossipv1.Session) {
	if w.ends == nil {
		w.ends = map[block]blockEnd{}
	}
	w.isPartial = w.isPartial || session.GetIsPartial()
	for _, dot := range session.GetDots() {
		w.addDot(dot, false)
	}
	for _, dot := range session.GetComplete() {
		w.addDot(dot, true)
	}
	for _, events := range session.GetEvents() {
		w.addEvents(events)
	}
}

func (w *writeSummary) addEvents(events *gossipv1.EventRange) {
	span := &gossipv1.EventRange{Origin: events.GetOrigin(), First: events.GetFirst(), Last: events.GetLast()}
	index := slices.IndexFunc(w.events, func(known *gossipv1.EventRange) bool {
		return known.Origin.GetNodeId() == span.Origin.GetNodeId() && known.Origin.GetGeneration() == span.Origin.GetGeneration()
	})
	if index < 0 {
		w.events = append(w.events[max(len(w.events)+1-maxEvents, 0):], span)
		return
	}
	span.First, span.Last = min(span.First, w.events[index].First), max(span.Last, w.events[index].Last)
	w.events[index] = span
}

func (w *writeSummary) addDot(dot *gossipv1.Dot, isPrefix bool) {
	key := block{dot.GetOrigin().GetNodeId(), dot.GetOrigin().GetGeneration(), dot.Sequence / sequenceBlock}
	end, isKnown := w.ends[key]
	if !isKnown {
		w.begun++
		end = blockEnd{sequence: dot.Sequence, position: w.begun}
	}
	end.isPrefix = end.isPrefix || isPrefix || end.sequence != dot.Sequence
	end.sequence = max(end.sequence, dot.Sequence)
	w.ends[key] = end
	if len(w.ends) > maxBlocks {
		w.dropOldestBlock()
	}
}

// dropOldestBlock lets a later block of the same origin stand for the oldest one, if there is any.
func (w *writeSummary) dropOldestBlock() {
	blocks := w.listBlocks()
	oldest := blocks[0]
	delete(w.ends, oldest)
	index := slices.IndexFunc(blocks, func(other block) bool {
		return other.nodeID == oldest.nodeID && other.generation == oldest.generation && other.number > oldest.number
	})
	if index < 0 {
		w.isPartial = true
		return
	}
	later := w.ends[blocks[index]]
	later.isPrefix = true
	w.ends[blocks[index]] = later
}

// listBlocks returns the blocks, oldest first.
func (w *writeSummary) listBlocks() []block {
	blocks := make([]block, 0, len(w.ends))
	for key := range w.ends {
		blocks = append(blocks, key)
	}
	slices.SortFunc(blocks, func(a, b block) int { return cmp.Compare(w.ends[a].position, w.ends[b].position) })
	return blocks
}

func (w *writeSummary) buildSession() *gossipv1.Session {
	if len(w.ends) == 0 && !w.isPartial {
		return nil
	}
	session := &gossipv1.Session{Events: slices.Clone(w.events), IsPartial: w.isPartial}
	for _, key := range w.listBlocks() {
		end := w.ends[key]
		dot := &gossipv1.Dot{Origin: &gossipv1.Origin{NodeId: key.nodeID, Generation: key.generation}, Sequence: end.sequence}
		session.Dots = append(session.Dots, dot)
		if end.isPrefix {
			session.Complete = append(session.Complete, dot)
		}
	}
	return session
}
