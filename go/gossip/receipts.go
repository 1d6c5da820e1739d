package gossip

import (
	"cmp"
	"slices"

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

// writeSummary stands for any number of writes. The comment of WaitForCopies has the rules.
type writeSummary struct {
	ends  map[block]blockEnd
	begun int
}

func (w *writeSummary) addSession(session *gossipv1.Session) {
	if w.ends == nil {
		w.ends = map[block]blockEnd{}
	}
	for _, dot := range session.GetDots() {
		w.addDot(dot, false)
	}
	for _, dot := range session.GetComplete() {
		w.addDot(dot, true)
	}
}

func (w *writeSummary) addDot(dot *gossipv1.Dot, isPrefix bool) {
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
func (w *writeSummary) listBlocks() []block {
	blocks := make([]block, 0, len(w.ends))
	for key := range w.ends {
		blocks = append(blocks, key)
	}
	slices.SortFunc(blocks, func(a, b block) int { return cmp.Compare(w.ends[a].position, w.ends[b].position) })
	return blocks
}

func (w *writeSummary) buildSession() *gossipv1.Session {
	if len(w.ends) == 0 {
		return nil
	}
	session := new(gossipv1.Session)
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
