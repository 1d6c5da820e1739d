package gossip

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	callTimeout    = 10 * time.Second
	slowCall       = 500 * time.Millisecond // a call that takes longer triggers a health check of a polled node
	initialBackoff = 100 * time.Millisecond
	maxBackoff     = time.Second
)

// isRejection reports whether a node has not executed a call that another node may accept.
func isRejection(err error) bool {
	reason := Reason(err)
	if _, ok := retryDelay(err); ok && reason != "" {
		return reason != "SLOW_WATCHER" // only the same node can resume that watch
	}
	return reason == "FOREIGN_CLUSTER" || reason == "NO_MAJORITY"
}

// retryDelay returns the time after which a node may accept a request that it has rejected.
func retryDelay(err error) (delay time.Duration, ok bool) {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.RetryInfo); ok {
			return min(info.RetryDelay.AsDuration(), time.Hour), true
		}
	}
	return 0, false
}

// leavesNodeState reports whether a request creates state that belongs to its node, and that later calls expect there.
func leavesNodeState(request any) bool {
	switch request := request.(type) {
	case *gossipv1.DiscoveryServiceRegisterRequest, *gossipv1.ClusterServiceSetTagsRequest:
		return true
	case interface{ GetNodeBound() bool }:
		return request.GetNodeBound()
	}
	return false
}

// isPermanent reports whether gRPC, a proxy or another server has refused a request that it would refuse again.
func isPermanent(err error) bool {
	switch failure := status.Convert(err); failure.Code() {
	case codes.InvalidArgument, codes.NotFound, codes.Unimplemented, codes.Unauthenticated, codes.PermissionDenied:
		return Reason(err) == ""
	case codes.ResourceExhausted: // also the code of an overloaded server
		return strings.Contains(failure.Message(), "larger than max")
	case codes.Internal: // also the code of a stream reset
		return strings.Contains(failure.Message(), "error while marshaling") || strings.HasPrefix(failure.Message(), "header key")
	}
	return false
}

// checkEncoding rejects a request that gRPC could not send, such as one with invalid UTF-8, even while no node is known.
func checkEncoding(request proto.Message) error {
	if _, err := proto.Marshal(request); err != nil {
		return status.Errorf(codes.InvalidArgument, "gossip: the request cannot be encoded: %v", err)
	}
	return nil
}

// Reason returns the reason of a node's error, such as "KEY_NOT_FOUND". It is empty if the error comes from gRPC or a
// proxy.
func Reason(err error) string { return findErrorInfo(err).GetReason() }

func findErrorInfo(err error) *errdetails.ErrorInfo {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "gossip-grpc" {
			return info
		}
	}
	return nil
}

// newError returns an error that the client has found by itself, in the form of a node's error.
func newError(code codes.Code, reason, format string, arguments ...any) error {
	failure, _ := status.Newf(code, "gossip: "+format, arguments...).WithDetails(&errdetails.ErrorInfo{Domain: "gossip-grpc", Reason: reason})
	return failure.Err()
}

// unknownService matches a node's message for a service that is newer than the node, which can only suspect a wrong port.
var unknownService = regexp.MustCompile(`^this port is for clients, .*; (version \S+ has no method \S+) there$`)

// explainError rewrites the messages that would not lead to the cause.
func explainError(err error, address string) error {
	failure := status.Convert(err)
	if found := unknownService.FindStringSubmatch(failure.Message()); found != nil {
		return newError(failure.Code(), Reason(err), "%s is too old for this call: %s; upgrade all nodes first", address, found[1])
	}
	if failure.Code() == codes.Unavailable && Reason(err) == "" { // gRPC does not always name the address
		return status.Errorf(codes.Unavailable, "gossip: %s: %s", address, failure.Message())
	}
	return err
}

// isForwarded reports whether a node passes a method on to the deciding member, whose role another member can take over.
func isForwarded(method string) bool {
	return strings.HasPrefix(method, "/gossip.v1.KeyValueService/") || strings.HasPrefix(method, "/gossip.v1.LockService/")
}

// repeatable allows the retry of a limiter's call, because a hit that counts twice does less harm than a failure.
type repeatable struct{ grpc.EmptyCallOption }

// beforeAttempt updates a request each time that it is sent.
type beforeAttempt struct {
	grpc.EmptyCallOption
	update func()
}

func prepareAttempt(options []grpc.CallOption) {
	for _, option := range options {
		if hook, ok := option.(*beforeAttempt); ok {
			hook.update()
		}
	}
}

// failoverConn is the connection behind a client's stubs.
type failoverConn struct{ *Client }

func (c failoverConn) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	// A limiter's hits are its own, and not writes of the request that it limits.
	if !isProvable(method) || slices.Contains(options, grpc.CallOption(repeatable{})) {
		return c.makeAttempts(ctx, method, request, response, options)
	}
	if err := checkCopies(ctx); err != nil {
		return err
	}
	return c.finishWrite(ctx, response, c.makeAttempts(ctx, method, request, response, options))
}

func (c failoverConn) makeAttempts(ctx context.Context, method string, request, response any, options []grpc.CallOption) (err error) {
	isInDoubt := false // whether any attempt may have taken effect
	defer func() { err = withEffect(err, isInDoubt) }()
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, callTimeout)
		defer cancel()
	}
	defer time.AfterFunc(slowCall, c.requestCheck).Stop()
	rule := retryRule(method)
	if rule == gossipv1.Retry_RETRY_NODE_LOCAL && c.hasSeveralNodes() {
		return status.Errorf(codes.InvalidArgument, "gossip: %s acts on one node; create a client with only its address", method)
	}
	isLimiter := slices.Contains(options, grpc.CallOption(repeatable{}))
	canRepeat := rule == gossipv1.Retry_RETRY_READ_ONLY || rule == gossipv1.Retry_RETRY_IDEMPOTENT || isLimiter
	if rule == gossipv1.Retry_RETRY_WITH_REQUEST_ID && !canRepeat {
		request, canRepeat = withRequestID(ctx, request.(proto.Message)), true
	}
	if leavesNodeState(request) {
		c.hasNodeState.Store(true)
	}
	request = findReceipt(ctx).attachTo(request)
	if wait, ok := request.(*gossipv1.ClusterServiceWaitForCopiesRequest); ok {
		if err := checkProvable(wait.GetSession()); err != nil { // a node of release 0.12.0 would not
			return err
		}
	}
	isPinned := false
	if wait, ok := request.(*gossipv1.ClusterServiceWaitForCopiesRequest); ok && wait.GetSession() == nil {
		if !wait.GetAllWrites() {
			return errNoReceipt
		}
		isPinned = c.hasSeveralNodes() // it concerns what one node holds
	}
	for failures := 1; ; failures++ {
		if err := c.throttle.admit(ctx, !isLimiter); err != nil {
			return err
		}
		l, err := c.awaitLink(ctx)
		if err != nil {
			return err
		}
		attempt, cancel := ctx, func() {}
		if canRepeat {
			attempt, cancel = bind(ctx, l.trusted)
		}
		var reached peer.Peer // stays empty unless the request was given to a connection
		l.calls.Add(1)
		prepareAttempt(options)
		err = l.conn.Invoke(attempt, method, request, response, append(slices.Clip(options), grpc.Peer(&reached))...)
		l.calls.Add(-1)
		cancel()
		if c.throttle.recordResult(err); err == nil {
			return nil
		}
		err = explainError(err, l.address)
		isInDoubt = isInDoubt || rule != gossipv1.Retry_RETRY_READ_ONLY && reached.Addr != nil && MayHaveTakenEffect(err)
		if !isForwarded(method) && Reason(err) == "MEMBER_UNREACHABLE" {
			return err // the result that the caller has asked for, as with Ping
		}
		isRejected := c.reportFailure(l, err)
		canRetry := isRejected || Reason(err) == "" && !isPermanent(err) && (canRepeat || reached.Addr == nil || isUnstarted(err))
		if !canRetry || isPinned {
			return err
		}
		if delay, _ := retryDelay(err); !l.awaitRetry(ctx, max(backoffAfter(failures), delay)) {
			if errors.Is(ctx.Err(), context.Canceled) {
				return status.FromContextError(ctx.Err()).Err()
			}
			if Reason(err) == "" && reached.Addr == nil { // a failed handshake names no address
				return status.Errorf(status.Code(err), "gossip: cannot reach %s: %s", l.address, status.Convert(err).Message())
			}
			return err
		}
	}
}

func (c failoverConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	if !isProvable(method) {
		return c.openStream(ctx, desc, method, options)
	}
	if err := checkCopies(ctx); err != nil {
		return nil, err
	}
	stream, err := c.openStream(ctx, desc, method, options)
	if err != nil {
		return nil, withEffect(err, false)
	}
	return &uploadStream{ClientStream: stream, conn: c, ctx: ctx}, nil
}

func (c failoverConn) openStream(ctx context.Context, desc *grpc.StreamDesc, method string, options []grpc.CallOption) (grpc.ClientStream, error) {
	if err := c.throttle.admit(ctx, false); err != nil {
		return nil, err
	}
	l, err := c.awaitLink(ctx)
	if err != nil {
		return nil, err
	}
	l.calls.Add(1)
	release := sync.OnceFunc(func() { l.calls.Add(-1) })
	stream, err := l.conn.NewStream(ctx, desc, method, append(slices.Clip(options), grpc.OnFinish(func(error) { release() }))...)
	if err != nil {
		release()
		c.reportFailure(l, err)
		return nil, err
	}
	if receipt := findReceipt(ctx); receipt != nil {
		stream = receiptStream{stream, receipt}
	}
	return stream, nil
}

// reportFailure passes an error to the monitor, and returns whether it is a rejection.
func (c *Client) reportFailure(l *link, err error) bool {
	reason := Reason(err)
	isRejected := isRejection(err)
	if reason == "MEMBER_UNREACHABLE" { // the node is healthy, and the others would forward to the same member
		return true
	} else if reason == queueLimit { // the node is healthy, and a move would only take the flood to another one
		c.throttle.pause(err)
	} else if isRejected {
		l.reportRejection(err)
	} else if reason == "" {
		c.requestCheck()
	}
	return isRejected
}

func (l *link) reportRejection(err error) {
	l.updateState(func(s *nodeState) {
		if s.Rejection, s.rejection = "call", err; Reason(err) == "WATCH_LIMIT" {
			s.Rejection = "watch"
		}
	})
}

// findMethod returns nil for a method that is not in the schema.
func findMethod(method string) protoreflect.MethodDescriptor {
	name := protoreflect.FullName(strings.Replace(method[1:], "/", ".", 1))
	descriptor, _ := protoregistry.GlobalFiles.FindDescriptorByName(name)
	found, _ := descriptor.(protoreflect.MethodDescriptor)
	return found
}

func retryRule(method string) gossipv1.Retry {
	descriptor := findMethod(method)
	if descriptor == nil {
		return gossipv1.Retry_RETRY_NEVER
	}
	return proto.GetExtension(descriptor.Options(), gossipv1.E_Rule).(*gossipv1.MethodRule).GetRetry()
}

// withRequestID returns a request that counts once however often it is sent. The ID tells the nodes for how many seconds
// they must remember it.
func withRequestID(ctx context.Context, request proto.Message) proto.Message {
	field := request.ProtoReflect().Descriptor().Fields().ByName("request_id")
	if !request.ProtoReflect().IsValid() || request.ProtoReflect().Has(field) {
		return request
	}
	deadline, _ := ctx.Deadline()
	seconds := min(int(time.Until(deadline).Seconds())+1, 9999)
	request = proto.Clone(request) // the caller may send its message again as a new call
	request.ProtoReflect().Set(field, protoreflect.ValueOfString(fmt.Sprintf("~%d~%016x%016x", seconds, rand.Uint64(), rand.Uint64())))
	return request
}

// awaitRetry backs off, but no longer than until the link is replaced. It returns false if ctx has ended.
func (l *link) awaitRetry(ctx context.Context, backoff time.Duration) bool {
	bound, cancel := bind(ctx, l.inUse)
	defer cancel()
	sleep(bound, backoff)
	return ctx.Err() == nil
}

func backoffAfter(failures int) time.Duration {
	limit := min(initialBackoff<<min(failures, 10), maxBackoff)
	return limit/2 + rand.N(limit/2)
}

func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}
