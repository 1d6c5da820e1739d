package gossip

import (
	"context"
	"errors"
	"iter"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// Check describes a health check: a Target that the node probes, or a Heartbeat that it awaits.
type Check = gossipv1.Check

// CheckReport is the state of a check that is a Heartbeat.
type CheckReport struct {
	// CheckID selects the check if the registration has several heartbeat checks, and names that of a machine.
	CheckID string
	// Problem says why the check is critical. If it is empty, the check passes.
	Problem string
	// IsWarning makes Problem a warning, during which the instance serves with its WarningWeight.
	IsWarning bool
}

// RegisterPermanently registers an instance at the client's node until it is deregistered, or replaces the registration with the
// same Id there. It outlives this process, so give it a Check or several Checks, of which the worst decides its health.
func (c *Client) RegisterPermanently(ctx context.Context, registration *Registration) (*gossipv1.Instance, error) {
	response, err := c.Discovery.Register(ctx, &gossipv1.DiscoveryServiceRegisterRequest{Registration: registration, IsPermanent: true})
	return response.GetInstance(), err
}

// RegisterExternal registers an instance that belongs to no node, such as a hosted database, under a name that no member has.
// It needs an Address, has no checks, and lasts until it is deregistered.
func (c *Client) RegisterExternal(ctx context.Context, name string, registration *Registration) (*gossipv1.Instance, error) {
	if name == "" {
		return nil, errors.New("gossip: the name is empty; give one that no member has")
	}
	request := &gossipv1.DiscoveryServiceRegisterRequest{Registration: registration, IsPermanent: true, ExternalNode: name}
	response, err := c.Discovery.Register(ctx, request)
	return response.GetInstance(), err
}

// Heartbeat reports the health of an instance whose check is a Heartbeat, and returns whether a running node has its
// registration. If not, register it again. An empty problem means that it is healthy.
func (c *Client) Heartbeat(ctx context.Context, registration *Registration, problem string) (found bool, err error) {
	return c.ReportCheck(ctx, registration, CheckReport{Problem: problem})
}

// ReportCheck is like Heartbeat, but can select one of several checks, and report a warning. With a nil registration, it
// reports a check of the node's machine.
func (c *Client) ReportCheck(ctx context.Context, registration *Registration, report CheckReport) (found bool, err error) {
	response, err := c.Discovery.Heartbeat(ctx, &gossipv1.DiscoveryServiceHeartbeatRequest{
		Service: registration.GetService(), Address: registration.GetAddress(), Port: registration.GetPort(), Id: registration.GetId(),
		CheckId: report.CheckID, Problem: report.Problem, IsWarning: report.IsWarning,
	})
	return response.GetFound(), err
}

// Deregister removes the registrations of an instance at all nodes, and returns whether there were any. With an Id, it removes
// only those that have this ID.
func (c *Client) Deregister(ctx context.Context, registration *Registration) (found bool, err error) {
	response, err := c.Discovery.DeregisterScoped(ctx, &gossipv1.DiscoveryServiceDeregisterScopedRequest{
		Service: registration.GetService(), Address: registration.GetAddress(), Port: registration.GetPort(), Id: registration.GetId(),
		Scope: gossipv1.DeregisterScope_DEREGISTER_SCOPE_ALL,
	})
	return response.GetFound(), err
}

// ListInstances yields the instances of a service, or of all for an empty one, in any health and with their Registrations and
// checks. Unlike a lookup, it includes the permanent registrations of a node that is down. It ends after an error.
func (c *Client) ListInstances(ctx context.Context, service string) iter.Seq2[*gossipv1.Instance, error] {
	return readPages(func(token string) ([]*gossipv1.Instance, string, error) {
		page, err := c.Discovery.List(ctx, &gossipv1.DiscoveryServiceListRequest{Service: service, PageToken: token, IncludeRegistrations: true})
		return page.GetInstances(), page.GetNextPageToken(), err
	})
}

// RegisterMachineCheck adds or replaces a check of the node's machine, which applies to all permanent registrations of that
// node. So give the client only that node's address. The check needs an Id.
func (c *Client) RegisterMachineCheck(ctx context.Context, check *Check) error {
	_, err := c.Discovery.RegisterMachineCheck(ctx, &gossipv1.DiscoveryServiceRegisterMachineCheckRequest{Check: check})
	return err
}

// DeregisterMachineCheck removes a check of the node's machine, and returns whether there was one.
func (c *Client) DeregisterMachineCheck(ctx context.Context, id string) (found bool, err error) {
	response, err := c.Discovery.DeregisterMachineCheck(ctx, &gossipv1.DiscoveryServiceDeregisterMachineCheckRequest{Id: id})
	return response.GetFound(), err
}

// ListMachineChecks yields the checks of all machines with their last results, ordered by node. It ends after an error.
func (c *Client) ListMachineChecks(ctx context.Context) iter.Seq2[*gossipv1.MachineCheck, error] {
	return readPages(func(token string) ([]*gossipv1.MachineCheck, string, error) {
		page, err := c.Discovery.ListMachineChecks(ctx, &gossipv1.DiscoveryServiceListMachineChecksRequest{PageToken: token})
		return page.GetChecks(), page.GetNextPageToken(), err
	})
}

// readPages yields the items of a listing, whose pages fetch returns together with the next token.
func readPages[T any](fetch func(token string) ([]*T, string, error)) iter.Seq2[*T, error] {
	return func(yield func(*T, error) bool) {
		for token := ""; ; {
			items, next, err := fetch(token)
			if err != nil {
				yield(nil, err)
				return
			}
			for _, item := range items {
				if !yield(item, nil) {
					return
				}
			}
			if token = next; token == "" {
				return
			}
		}
	}
}
