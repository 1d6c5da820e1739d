package gossip

import (
	"cmp"
	"maps"
	"slices"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// maxDeletions bounds the deleted keys whose clock is kept while the node has not synced.
const maxDeletions = 10_000

// replica has the keys that the events of a watch amount to. All languages are tested with testdata/mirror.json.
//
// A node that has never synced may have no data or an old disk, so its snapshot does not replace that of a synced node. But
// its site may be offline, and must see its own writes, so the writes that are newer than the old snapshot apply.
type replica struct {
	entries     map[string]*gossipv1.Entry // nil until the first snapshot is complete
	sync        *gossipv1.SyncState        // nil unless the watch has caught up
	hasSynced   bool
	syncedClock uint64               // the highest clock from a synced node
	adopted     map[string][2]uint64 // the ranks of the newer writes in entries
	incoming    *snapshot
}

// snapshot is the state at the watched node.
type snapshot struct {
	entries             map[string]*gossipv1.Entry // the same map as the replica's once it is shown
	newer               map[string]*gossipv1.KeyValueServiceWatchResponse
	batch               []*gossipv1.KeyValueServiceWatchResponse
	clock               uint64
	isComplete, isShown bool
}

func (r *replica) apply(event *gossipv1.KeyValueServiceWatchResponse) {
	if r.incoming == nil || event.Kind == gossipv1.KeyValueEventKind_KEY_VALUE_EVENT_KIND_RESET {
		r.sync = nil
		r.incoming = &snapshot{entries: map[string]*gossipv1.Entry{}, newer: map[string]*gossipv1.KeyValueServiceWatchResponse{}}
	}
	in := r.incoming
	if event.Key != "" {
		if in.batch = append(in.batch, event); event.BatchContinues {
			return
		}
		r.applyBatch()
	} else if event.Kind == gossipv1.KeyValueEventKind_KEY_VALUE_EVENT_KIND_CURRENT || event.Sync != nil && event.ResumeToken != "" {
		r.sync, in.isComplete = event.Sync, true
		// An unsynced node that knows neither a key nor a peer has lost its data, or has never had any.
		isBlank := len(in.entries) == 0 && event.Sync.GetMembers() == 1
		if event.Sync.GetHasSynced() || !r.hasSynced && (r.entries != nil || !isBlank) {
			r.entries, r.hasSynced, r.adopted = in.entries, event.Sync.GetHasSynced(), map[string][2]uint64{}
			in.isShown, in.newer = true, nil
		}
	}
	if in.isShown {
		r.syncedClock = in.clock
	} else if in.isComplete {
		r.showNewerWrites()
	}
}

func (r *replica) applyBatch() {
	in := r.incoming
	for _, change := range in.batch {
		writeEntry(in.entries, change)
		in.clock = max(in.clock, change.Clock)
		if r.hasSynced && !in.isShown && (change.Clock > r.syncedClock || isTouch(change.Entry, r.entries[change.Key])) {
			in.newer[change.Key] = change
		}
	}
	in.batch = nil
}

func (r *replica) showNewerWrites() {
	for key, change := range r.incoming.newer {
		// Release 0.13.0 sends no version, and gives several writes one root.
		rank, held := [2]uint64{cmp.Or(change.Version, change.RootClock, change.Clock), change.Clock}, r.adopted[key]
		if slices.Compare(rank[:], held[:]) >= 0 && (change.Version == 0 || change.Version >= r.entries[key].GetVersion()) {
			r.adopted[key] = rank
			writeEntry(r.entries, change)
		}
	}
	clear(r.incoming.newer)
	if len(r.adopted) > len(r.entries)+maxDeletions {
		maps.DeleteFunc(r.adopted, func(key string, _ [2]uint64) bool { return r.entries[key] == nil })
	}
}

// isTouch reports whether an entry is the held one with a later expiry time.
func isTouch(entry, held *gossipv1.Entry) bool {
	return held.GetExpireTime() != nil && entry.GetClock() == held.Clock && entry.GetExpireTime().AsTime().After(held.ExpireTime.AsTime())
}

func writeEntry(entries map[string]*gossipv1.Entry, change *gossipv1.KeyValueServiceWatchResponse) {
	if entries[change.Key] = change.Entry; change.Entry == nil {
		delete(entries, change.Key)
	}
}
