package recipes

import (
	"context"
	"net"
	"os"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func serve(t *testing.T) *net.TCPAddr {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	server := grpc.NewServer()
	healthpb.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return listener.Addr().(*net.TCPAddr)
}

func TestAConnectionFollowsTheInstancesOfItsService(t *testing.T) {
	if os.Getenv("GOSSIP_ADDRESS") == "" {
		t.Fatal("set GOSSIP_ADDRESS to a test node, or run `make clients`")
	}
	client, err := gossip.Connect()
	check(t, err)
	defer client.Close()
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	web, err := grpc.NewClient("gossip:///web", plain, grpc.WithResolvers(&Resolver{Client: client}))
	check(t, err)
	defer web.Close()
	for range 3 {
		instance := serve(t)
		ctx, deregister := context.WithTimeout(t.Context(), time.Minute)
		check(t, client.Register(ctx, &gossip.Registration{Service: "web", Address: "127.0.0.1", Port: uint32(instance.Port)}))
		var from peer.Peer
		for from.Addr == nil || from.Addr.String() != instance.String() {
			_, err := healthpb.NewHealthClient(web).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Peer(&from), grpc.WaitForReady(true))
			check(t, err)
		}
		deregister()
	}
}

func TestOnlyTheNearestZoneIsUsed(t *testing.T) {
	found := nearestZone([]*gossipv1.Instance{{Address: "::1", Zone: "without a port"}, {Address: "::1", Port: 1, Zone: "near"}, {Address: "::1", Port: 2, Zone: "far"}})
	if len(found) != 1 || found[0].Addr != "[::1]:1" {
		t.Fatal(found)
	}
}
