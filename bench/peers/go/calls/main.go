// Calls makes unary calls with stock gRPC, one at a time on each of several connections.
//
// Each line of stdin is a job in JSON, which sends each of its requests at least once. For each job, the program prints
// the number of calls and the seconds that they took.
// Requests are given as bytes, so that the same program calls gossip-grpc, etcd and an empty server.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
)

type job struct {
	Address, CA, Token, Method string
	Requests                   [][]byte
	RequestIDField             protowire.Number // gets a new ID in each call, unless it is 0
	Callers                    int
	Seconds, Pause             float64
}

type rawCodec struct{}

func (rawCodec) Name() string                        { return "proto" }
func (rawCodec) Marshal(message any) ([]byte, error) { return message.([]byte), nil }
func (rawCodec) Unmarshal([]byte, any) error         { return nil }

// Connections outlive a job, so that handshakes are not measured.
var connections = map[string][]*grpc.ClientConn{}

func (j job) connect() []*grpc.ClientConn {
	security := insecure.NewCredentials()
	if j.CA != "" {
		var err error
		security, err = credentials.NewClientTLSFromFile(j.CA, "gossip-grpc")
		fail(err)
	}
	for len(connections[j.Address]) < j.Callers {
		connection, err := grpc.NewClient(j.Address, grpc.WithTransportCredentials(security), grpc.WithNoProxy())
		fail(err)
		connections[j.Address] = append(connections[j.Address], connection)
	}
	return connections[j.Address][:j.Callers]
}

func (j job) call(connection *grpc.ClientConn, number int64) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	if j.Token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+j.Token)
	}
	request := j.Requests[number%int64(len(j.Requests))]
	if j.RequestIDField != 0 {
		request = protowire.AppendTag(slices.Clone(request), j.RequestIDField, protowire.BytesType)
		request = protowire.AppendString(request, rand.Text())
	}
	fail(connection.Invoke(ctx, j.Method, request, nil, grpc.ForceCodec(rawCodec{}), grpc.WaitForReady(true)))
}

func (j job) run() (int64, time.Duration) {
	var calls atomic.Int64
	var callers sync.WaitGroup
	start := time.Now()
	for _, connection := range j.connect() {
		callers.Go(func() {
			for time.Since(start).Seconds() < j.Seconds || calls.Load() < int64(len(j.Requests)) {
				j.call(connection, calls.Add(1))
				time.Sleep(time.Duration(j.Pause * float64(time.Second)))
			}
		})
	}
	callers.Wait()
	return calls.Load(), time.Since(start)
}

func main() {
	jobs := json.NewDecoder(os.Stdin)
	for {
		var next job
		err := jobs.Decode(&next)
		if errors.Is(err, io.EOF) {
			return
		}
		fail(err)
		calls, took := next.run()
		fmt.Println(calls, took.Seconds())
	}
}

func fail(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "calls:", err)
		os.Exit(1)
	}
}
