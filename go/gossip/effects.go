package gossip

import (
	"errors"
	"regexp"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// MayHaveTakenEffect reports whether a call that has failed may have changed data. If it returns false, the call is safe
// to make again.
func MayHaveTakenEffect(err error) bool {
	if failure, ok := errors.AsType[*callError](err); ok {
		return failure.mayHaveTakenEffect
	}
	if written := findErrorInfo(err).GetMetadata()["written"]; written != "" && written != "0" {
		return true // the earlier batches of PutMany
	}
	switch Reason(err) {
	case "OUTCOME_UNKNOWN", "NOT_ON_DISK", "INTERNAL":
		return true
	case "":
		_, isFromGRPC := status.FromError(err)
		return err != nil && isFromGRPC && !isPermanent(err) && !isUnstarted(err)
	}
	return false
}

// unsentPattern matches gRPC's errors for a call that a server has refused unread. gRPC sends such a call again, and then
// reports that it cannot connect.
var unsentPattern = regexp.MustCompile(`Error while dialing|(server|client) preface|authentication handshake failed|REFUSED_STREAM|the connection is draining`)

// isUnstarted reports whether a call has provably not run, although it was given to a connection.
func isUnstarted(err error) bool {
	failure := status.Convert(err)
	if failure.Code() == codes.Canceled { // from the queue of a grpcio server that stops (grpc/grpc#41785)
		return failure.Message() == "CANCELLED"
	}
	return failure.Code() == codes.Unavailable && unsentPattern.MatchString(failure.Message())
}

// callError is the last error of a call, with what is known from all of its attempts.
type callError struct {
	error
	mayHaveTakenEffect bool
}

func (e *callError) Unwrap() error              { return e.error }
func (e *callError) GRPCStatus() *status.Status { return status.Convert(e.error) }

// withEffect wraps an error only if the error alone would mislead.
func withEffect(err error, mayHaveTakenEffect bool) error {
	if err == nil || MayHaveTakenEffect(err) == mayHaveTakenEffect {
		return err
	}
	return &callError{err, mayHaveTakenEffect}
}
