package gossip

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// Entries has an entry for each key, which is nil if the key has no value.
type Entries = map[string]*gossipv1.Entry

// ReadOption is an option of Get and GetMany.
type ReadOption func(*readOptions)

type readOptions struct{ isLinearizable bool }

// Linearizable lets the site's voters confirm that a read reflects every conditional write that was acknowledged before.
// Without it, a read is local and may be stale.
func Linearizable() ReadOption { return func(o *readOptions) { o.isLinearizable = true } }

// GetMany reads up to 100 keys at one instant. The result can be the Conditions of a Transaction.
func (c *Client) GetMany(ctx context.Context, keys []string, options ...ReadOption) (Entries, error) {
	response, err := c.KV.GetMany(ctx, &gossipv1.KeyValueServiceGetManyRequest{Keys: keys, Linearizable: applyOptions(options).isLinearizable})
	if err != nil {
		return nil, err
	}
	entries := make(Entries, len(keys))
	for _, key := range keys {
		entries[key] = nil
	}
	for _, entry := range response.Entries {
		entries[entry.Key] = entry
	}
	return entries, nil
}

// Transaction has the conditions and up to 100 changes of an Apply.
type Transaction struct {
	// Conditions has the entry that each key must still have. Nil means that the key must have no value.
	Conditions Entries
	// Hold is a lock that must still be held.
	Hold *Hold
	// Put has the text values to write.
	Put map[string]string
	// PutBytes has the binary values to write.
	PutBytes map[string][]byte
	// Delete has the keys to delete.
	Delete []string
	// KeepExpiry lets each written key keep its expiry time, unless Apply has WithTTL. Otherwise the key never expires.
	KeepExpiry bool
}

// Apply checks the conditions, and then makes all changes together. It returns the written entries.
//
// After the reasons CONDITION_FAILED and LOCK_LOST, nothing was changed. If MayHaveTakenEffect holds for its error, retry
// only with the same conditions.
func (c *Client) Apply(ctx context.Context, transaction Transaction, options ...PutOption) (Entries, error) {
	request, ttl := &gossipv1.KeyValueServiceApplyRequest{Deletes: transaction.Delete}, applyOptions(options).ttl
	if hold := transaction.Hold; hold != nil {
		request.Conditions = append(request.Conditions, &gossipv1.Condition{Key: hold.granted.GetName(), Expected: &gossipv1.Condition_Hold{Hold: hold.granted.GetToken()}})
	}
	for _, key := range slices.Sorted(maps.Keys(transaction.Conditions)) {
		request.Conditions = append(request.Conditions, expectEntry(key, transaction.Conditions[key]))
	}
	for key, text := range transaction.Put {
		request.Puts = append(request.Puts, &gossipv1.ApplyPut{Key: key, Value: Text(text), Ttl: ttl, KeepExpiry: transaction.KeepExpiry})
	}
	for key, data := range transaction.PutBytes {
		request.Puts = append(request.Puts, &gossipv1.ApplyPut{Key: key, Value: binary(data), Ttl: ttl, KeepExpiry: transaction.KeepExpiry})
	}
	for _, put := range request.Puts {
		put.Flags = applyOptions(options).flags
	}
	response, err := c.KV.Apply(ctx, request)
	if err != nil {
		return nil, err
	}
	written := make(Entries, len(request.Puts))
	for _, put := range request.Puts {
		entry := &gossipv1.Entry{Key: put.Key, Value: put.Value, Flags: put.Flags, Dot: response.Dots[put.Key], Clock: response.Session.GetClock()}
		entry.Version = cmp.Or(response.Versions[put.Key], entry.Clock)
		if ttl != nil {
			entry.ExpireTime = timestamppb.New(time.Now().Add(ttl.AsDuration()))
		} else if put.KeepExpiry {
			entry.ExpireTime = transaction.Conditions[put.Key].GetExpireTime()
		}
		written[put.Key] = entry
	}
	return written, nil
}

// Create writes a key only if it has no value, and returns its entry. A taken key gives the reason CONDITION_FAILED.
func (c *Client) Create(ctx context.Context, key, text string, options ...PutOption) (*gossipv1.Entry, error) {
	written, err := c.Apply(ctx, Transaction{Conditions: Entries{key: nil}, Put: map[string]string{key: text}}, options...)
	return written[key], err
}

func expectEntry(key string, entry *gossipv1.Entry) *gossipv1.Condition {
	if entry == nil {
		return &gossipv1.Condition{Key: key, Expected: &gossipv1.Condition_Absent{Absent: true}}
	}
	return &gossipv1.Condition{Key: key, Expected: &gossipv1.Condition_Dot{Dot: entry.Dot}}
}
