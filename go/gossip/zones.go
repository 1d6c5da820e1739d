package gossip

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// zonedDiscovery adds the client's zone to the unary requests that state none.
type zonedDiscovery struct {
	gossipv1.DiscoveryServiceClient
	zone string
}

func (d zonedDiscovery) Resolve(ctx context.Context, request *gossipv1.DiscoveryServiceResolveRequest, options ...grpc.CallOption) (*gossipv1.DiscoveryServiceResolveResponse, error) {
	if d.zone != "" && request != nil && request.Zone == "" {
		request = proto.CloneOf(request)
		request.Zone = d.zone
	}
	return d.DiscoveryServiceClient.Resolve(ctx, request, options...)
}

func (d zonedDiscovery) Register(ctx context.Context, request *gossipv1.DiscoveryServiceRegisterRequest, options ...grpc.CallOption) (*gossipv1.DiscoveryServiceRegisterResponse, error) {
	if d.zone != "" && request.GetRegistration() != nil && request.Registration.Zone == "" {
		request = proto.CloneOf(request)
		request.Registration.Zone = d.zone
	}
	return d.DiscoveryServiceClient.Register(ctx, request, options...)
}
