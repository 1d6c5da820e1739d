package gossip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

var errNotCurrent = errors.New("gossip: the mirror is waiting for a node")

// Mirror is a local copy of the keys with a prefix. It applies atomic batches as a whole, and keeps its entries during an
// outage. It is safe for concurrent use. Do not modify the entries.
type Mirror struct {
	client *Client
	loaded chan struct{}
	ended  chan struct{}

	mu      sync.RWMutex
	entries map[string]*gossipv1.Entry // nil until the mirror is loaded
	problem error

	// The node's entries. They replace the mirror's once they are complete, and are the same map from then on.
	incoming  map[string]*gossipv1.Entry
	batch     []*gossipv1.KeyValueServiceWatchResponse
	isCurrent bool
}

// Mirror starts to copy the keys with a prefix, and keeps the copy current until ctx ends or the client is closed.
func (c *Client) Mirror(ctx context.Context, prefix string) *Mirror {
	m := &Mirror{client: c, loaded: make(chan struct{}), ended: make(chan struct{}), problem: errNotCurrent, incoming: map[string]*gossipv1.Entry{}}
	go func() {
		defer close(m.ended)
		request := &gossipv1.KeyValueServiceWatchRequest{Prefix: prefix, AllowBatches: true, ReportSync: true}
		err := c.followPrefix(ctx, request, m.apply, func() { m.interrupt(errNotCurrent) })
		m.interrupt(cmp.Or(ctx.Err(), err))
	}()
	return m
}

// Wait returns nil once the mirror is loaded. It returns the cause if a node rejects the watch, or if ctx ends first.
func (m *Mirror) Wait(ctx context.Context) error {
	select {
	case <-m.loaded:
	case <-m.ended:
	case <-ctx.Done():
	}
	select {
	case <-m.loaded:
		return nil
	default:
		return errors.Join(m.Problem(), ctx.Err())
	}
}

// Get returns a key's entry, or nil if the key has no value or the mirror is not loaded.
func (m *Mirror) Get(key string) *gossipv1.Entry {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.entries[key]
}

// Snapshot returns all entries by their full keys, as of one moment.
func (m *Mirror) Snapshot() map[string]*gossipv1.Entry {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return maps.Clone(m.entries)
}

// Problem returns why the entries may be stale, or nil while the mirror follows a node that is in sync.
func (m *Mirror) Problem() error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if cause := m.client.problem.Load(); errors.Is(m.problem, errNotCurrent) && cause != nil && m.entries == nil {
		return fmt.Errorf("%w: %w", m.problem, *cause)
	}
	state := *m.client.current.Load().state.Load()
	state.rejection = nil // of a call, which says nothing about this watch
	return cmp.Or(m.problem, state.problem())
}

func (m *Mirror) interrupt(cause error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.problem, m.isCurrent = cause, false
}

func (m *Mirror) apply(event *gossipv1.KeyValueServiceWatchResponse) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch event.Kind {
	case gossipv1.KeyValueEventKind_KEY_VALUE_EVENT_KIND_RESET:
		m.incoming, m.batch = map[string]*gossipv1.Entry{}, nil
	case gossipv1.KeyValueEventKind_KEY_VALUE_EVENT_KIND_CURRENT:
		m.isCurrent = true
		m.applySync(event.Sync)
	case gossipv1.KeyValueEventKind_KEY_VALUE_EVENT_KIND_SYNC:
		m.applySync(event.Sync)
	default:
		if m.batch = append(m.batch, event); event.BatchContinues {
			break
		}
		for _, change := range m.batch {
			if m.incoming[change.Key] = change.Entry; change.Entry == nil {
				delete(m.incoming, change.Key)
			}
		}
		m.batch = nil
	}
	return true
}

func (m *Mirror) applySync(state *gossipv1.SyncState) {
	if !m.isCurrent {
		return
	}
	if state.GetHasSynced() { // otherwise the node may lack keys that exist
		if m.entries == nil {
			close(m.loaded)
		}
		m.entries = m.incoming
	}
	if m.problem = nil; state.GetStatus() != gossipv1.SyncStatus_SYNC_STATUS_IN_SYNC {
		m.problem = errors.New("gossip: the node " + state.GetProblem())
	}
}
