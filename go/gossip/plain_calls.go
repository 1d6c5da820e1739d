package gossip

import (
	"context"
	"fmt"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// Text returns a text value, for Update and the stubs.
func Text(text string) *gossipv1.Value {
	return &gossipv1.Value{Kind: &gossipv1.Value_Text{Text: text}}
}

func binary(data []byte) *gossipv1.Value {
	return &gossipv1.Value{Kind: &gossipv1.Value_Data{Data: data}}
}

// PutOption is an option of Put, PutBytes, Create, Update and Apply.
type PutOption func(*putOptions)

type putOptions struct {
	ttl   *durationpb.Duration
	flags uint64
}

// WithTTL makes the key expire. Without it, the key stays until it is deleted.
func WithTTL(ttl time.Duration) PutOption { return func(o *putOptions) { o.ttl = durationpb.New(ttl) } }

// WithFlags stores a number with the value, as in Consul. The entry keeps it until the next write of its value.
func WithFlags(flags uint64) PutOption { return func(o *putOptions) { o.flags = flags } }

// RequestOption is an option of Add and Publish.
type RequestOption func(*requestOptions)

type requestOptions struct{ id string }

// WithRequestID makes all calls with that ID count once, also from different processes.
func WithRequestID(id string) RequestOption { return func(o *requestOptions) { o.id = id } }

func applyOptions[T any, Option ~func(*T)](options []Option) (result T) {
	for _, option := range options {
		option(&result)
	}
	return result
}

// Get returns a key's value at the connected node, and whether it has one. A binary value is returned as its bytes.
func (c *Client) Get(ctx context.Context, key string, options ...ReadOption) (value string, found bool, err error) {
	entry, err := c.getEntry(ctx, key, options...)
	return entry.GetValue().GetText() + string(entry.GetValue().GetData()), entry != nil, err
}

func (c *Client) getEntry(ctx context.Context, key string, options ...ReadOption) (*gossipv1.Entry, error) {
	response, err := c.KV.Get(ctx, &gossipv1.KeyValueServiceGetRequest{Key: key, Linearizable: applyOptions(options).isLinearizable})
	if Reason(err) == "KEY_NOT_FOUND" {
		return nil, nil
	}
	return response.GetEntry(), err
}

// Put writes a key unconditionally. The text must be valid UTF-8.
func (c *Client) Put(ctx context.Context, key, text string, options ...PutOption) error {
	return c.put(ctx, key, Text(text), options)
}

// PutBytes is like Put, with a binary value.
func (c *Client) PutBytes(ctx context.Context, key string, data []byte, options ...PutOption) error {
	return c.put(ctx, key, binary(data), options)
}

func (c *Client) put(ctx context.Context, key string, value *gossipv1.Value, options []PutOption) error {
	given := applyOptions(options)
	_, err := c.KV.Put(ctx, &gossipv1.KeyValueServicePutRequest{Key: key, Value: value, Ttl: given.ttl, Flags: given.flags})
	return err
}

// Delete deletes a key, and returns whether the node had a value for it.
func (c *Client) Delete(ctx context.Context, key string) (found bool, err error) {
	response, err := c.KV.Delete(ctx, &gossipv1.KeyValueServiceDeleteRequest{Key: key})
	return response.GetFound(), err
}

// Touch lets a key live for at least ttl more, and returns whether it has a value. Unlike a Put, it never undoes a
// concurrent Delete. It never shortens a TTL, and a key without a TTL keeps none.
func (c *Client) Touch(ctx context.Context, key string, ttl time.Duration) (found bool, err error) {
	response, err := c.KV.Touch(ctx, &gossipv1.KeyValueServiceTouchRequest{Key: key, Ttl: durationpb.New(ttl)})
	return response.GetFound(), err
}

// Add adds to a counter, and returns its new value at the node. The amount counts once, however often the call is retried.
func (c *Client) Add(ctx context.Context, key string, amount int64, options ...RequestOption) (int64, error) {
	response, err := c.Counter.Add(ctx, &gossipv1.CounterServiceAddRequest{Key: key, Amount: amount, RequestId: applyOptions(options).id})
	return response.GetCounter().GetValue(), err
}

// Publish publishes an event, which subscribers receive once however often the call is retried.
func (c *Client) Publish(ctx context.Context, topic, text string, options ...RequestOption) error {
	_, err := c.Event.Publish(ctx, &gossipv1.EventServicePublishRequest{Topic: topic, Payload: Text(text), RequestId: applyOptions(options).id})
	return err
}

// Resolve returns the healthy instances of a service that have all the tags, nearest first.
func (c *Client) Resolve(ctx context.Context, service string, tags ...string) ([]*gossipv1.Instance, error) {
	response, err := c.Discovery.Resolve(ctx, &gossipv1.DiscoveryServiceResolveRequest{Service: service, Tags: tags})
	return response.GetInstances(), err
}

// WaitForCopies waits until that many other nodes hold the writes of the context's receipt; see WithReceipt. After the
// reason SESSION_LOST, make those writes again with a new receipt.
//
// It fails if no write was made with that receipt, because it could then prove nothing. To confirm each write before it
// returns, use WithCopies instead.
func (c *Client) WaitForCopies(ctx context.Context, nodes int) error {
	if nodes < 1 || nodes > math.MaxInt32 {
		return fmt.Errorf("gossip: nodes must be 1 to %d, but is %d", math.MaxInt32, nodes)
	}
	_, err := c.Cluster.WaitForCopies(ctx, &gossipv1.ClusterServiceWaitForCopiesRequest{Nodes: uint32(nodes)})
	return err
}
