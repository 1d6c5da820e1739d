package gossip

import (
	"context"
	"encoding/base64"
	"io"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const maxCopies = 100

// Copies says which members must hold a write. The zero value asks for any one member besides the connected node.
type Copies struct {
	// Nodes is the number of members, at most 100. Zero means one.
	Nodes int
	// OtherSite counts only the members of other sites.
	OtherSite bool
	// Zone counts only the members in that zone.
	Zone string
	// Durability says where a copy must be. By default it is on the disk of a member that has one.
	Durability gossipv1.Durability
}

// WithCopies returns a context whose writes, also those of stubs, return only once they have their copies. It remembers
// nothing, so goroutines can share it. The context's deadline includes the wait.
//
// If the wait fails, as with the reason COPIES_MISSING or SESSION_LOST, MayHaveTakenEffect holds for the error.
func WithCopies(ctx context.Context, copies Copies) context.Context {
	return context.WithValue(ctx, copiesKey{}, copies)
}

type copiesKey struct{}

// checkCopies rejects a demand that the node would reject only after the write.
func checkCopies(ctx context.Context) error {
	if copies, _ := ctx.Value(copiesKey{}).(Copies); copies.Nodes < 0 || copies.Nodes > maxCopies {
		return status.Errorf(codes.InvalidArgument, "gossip: Copies.Nodes must be 0 to %d, but is %d", maxCopies, copies.Nodes)
	}
	return nil
}

// isProvable reports whether a wait for copies must cover a method: every write whose single response has a session.
func isProvable(method string) bool {
	found := findMethod(method)
	return found != nil && !found.IsStreamingServer() && found.Output().Fields().ByName("session") != nil &&
		retryRule(method) != gossipv1.Retry_RETRY_READ_ONLY
}

// finishWrite is the one place where a provable write feeds the context's receipt, and waits for its copies. It returns
// the error of the whole call.
func (c failoverConn) finishWrite(ctx context.Context, response any, err error) error {
	session := findWritten(response, err)
	if session == nil {
		if MayHaveTakenEffect(err) {
			findReceipt(ctx).countUnknown(1)
		}
		return err
	}
	findReceipt(ctx).add(session)
	copies, isWanted := ctx.Value(copiesKey{}).(Copies)
	if !isWanted {
		return err
	}
	_, failure := c.Cluster.WaitForCopies(ctx, &gossipv1.ClusterServiceWaitForCopiesRequest{
		Session: session, Nodes: uint32(copies.Nodes), OtherSite: copies.OtherSite, Zone: copies.Zone, Durability: copies.Durability,
	})
	if failure != nil {
		explained := status.Convert(failure).Proto()
		explained.Message = "gossip: the write was applied, but its wait for copies has failed: " + explained.Message
		return withEffect(status.ErrorProto(explained), true)
	}
	return err
}

// findWritten returns the token of all that a call has written. It is nil if that is nothing, or unknown.
func findWritten(response any, err error) *gossipv1.Session {
	session := new(gossipv1.Session)
	if err != nil { // the earlier batches of an upload stay written
		details := findErrorInfo(err).GetMetadata()
		token, problem := base64.RawURLEncoding.DecodeString(details["session"])
		if details["written"] == "" || problem != nil || len(token) == 0 || proto.Unmarshal(token, session) != nil {
			return nil
		}
	} else if applied, ok := response.(interface{ GetConflict() *gossipv1.Conflict }); ok && applied.GetConflict() != nil {
		return nil // the session names the write of another caller
	} else if written, ok := response.(interface{ GetSession() *gossipv1.Session }); ok {
		proto.Merge(session, written.GetSession())
	}
	return session
}

// uploadStream is a write with several requests. Its outcome is unknown from the first of them until the caller reads it.
type uploadStream struct {
	grpc.ClientStream
	conn    failoverConn
	ctx     context.Context
	batches atomic.Int64
	ended   sync.Once
}

func (s *uploadStream) SendMsg(request any) error {
	if s.batches.Add(1) == 1 {
		findReceipt(s.ctx).countUnknown(1)
	}
	err := s.ClientStream.SendMsg(request)
	if err == nil || err == io.EOF { // after io.EOF, RecvMsg has the outcome
		return err
	}
	return s.finish(nil, err)
}

func (s *uploadStream) RecvMsg(response any) error {
	return s.finish(response, s.ClientStream.RecvMsg(response))
}

func (s *uploadStream) finish(response any, err error) error {
	if err != io.EOF && Reason(err) == "" && s.batches.Load() > 1 {
		err = withEffect(err, true) // if gRPC refuses a batch, nothing counts the earlier ones that the node has written
	}
	s.ended.Do(func() {
		err = s.conn.finishWrite(s.ctx, response, err)
		findReceipt(s.ctx).countUnknown(-min(s.batches.Load(), 1))
	})
	return err
}
