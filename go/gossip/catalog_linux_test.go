package gossip_test

import (
	"fmt"
	"iter"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func collect[T any](items iter.Seq2[T, error]) (found []T) {
	for item, err := range items {
		found = append(found, must(item, err))
	}
	return found
}

func passingHeartbeat(id string) *gossip.Check {
	return &gossip.Check{Id: id, Heartbeat: durationpb.New(time.Hour), InitialStatus: gossipv1.CheckStatus_CHECK_STATUS_PASSING}
}

// describeInstances returns the tags, weight and cause of each healthy instance.
func describeInstances(t *testing.T, client *gossip.Client, service string) (text string) {
	for _, one := range must(client.Resolve(bounded(t), service)) {
		text += fmt.Sprint(slices.Sorted(slices.Values(one.Tags)), " ", one.Weight, " ", one.Cause)
	}
	return text
}

func TestTheWorstCheckOfARegistrationOrItsMachineDecides(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t, startNode(t, "a").Address), bounded(t)
	expect := func(wanted string) {
		t.Helper()
		eventually(t, func() bool { return describeInstances(t, client, "order_service") == wanted })
	}
	checks := []*gossip.Check{passingHeartbeat("queue"), passingHeartbeat("db")}
	registration := &gossip.Registration{Service: "Order_Service", Id: "one", Checks: checks, WarningWeight: new(uint32(5))}
	must(client.RegisterPermanently(ctx, registration))
	expect("[] 100 ")
	must(client.ReportCheck(ctx, registration, gossip.CheckReport{CheckID: "db", Problem: "slow", IsWarning: true}))
	expect("[] 5 db: slow")
	listed := collect(client.ListInstances(ctx, ""))[0]
	if results := listed.Registrations[0].Checks; !listed.HasWarning || !slices.ContainsFunc(results, func(one *gossipv1.CheckResult) bool { return one.Output == "slow" }) {
		t.Fatal("the listing has", listed)
	}

	must(0, client.RegisterMachineCheck(ctx, passingHeartbeat("disk")))
	must(client.ReportCheck(ctx, nil, gossip.CheckReport{CheckID: "disk", Problem: "full"}))
	expect("")
	if found := collect(client.ListMachineChecks(ctx)); len(found) != 1 || found[0].Check.Output != "full" {
		t.Fatal("the machine has", found)
	}
	if !must(client.DeregisterMachineCheck(ctx, "disk")) {
		t.Fatal("the machine's check was not found")
	}
	expect("[] 5 db: slow")
}

func TestAnIDSelectsOneOfTwoRolesOnAPort(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t, startNode(t, "a").Address), bounded(t)
	role := func(service, id string, check *gossip.Check) *gossip.Registration {
		return &gossip.Registration{Service: service, Port: 80, Id: id, Tags: []string{id}, Check: check}
	}
	for _, id := range []string{"read", "write"} {
		must(client.RegisterPermanently(ctx, role("db", id, passingHeartbeat(id))))
		must(0, client.Register(ctx, role("Web", id, nil)))
	}
	must(client.Heartbeat(ctx, role("db", "write", nil), "demoted"))
	must(0, client.Drain(ctx, role("web", "write", nil), 0))
	for _, service := range []string{"db", "web"} {
		eventually(t, func() bool { return describeInstances(t, client, service) == "[read] 100 " })
	}
	must(client.Deregister(ctx, role("db", "read", nil)))
	if left := collect(client.ListInstances(ctx, "db"))[0].Registrations; len(left) != 1 || left[0].Id != "write" {
		t.Fatal("the instance has", left)
	}
}

func TestAWatchReplacesAnInstanceWhoseNameChangesItsCase(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t, startNode(t, "a").Address), bounded(t)
	next, stop := iter.Pull2(client.WatchService(ctx, "db"))
	defer stop()
	for _, name := range []string{"db", "DB"} {
		must(client.RegisterExternal(ctx, "hosted", &gossip.Registration{Service: name, Id: "main", Address: "192.0.2.1", Port: 5432}))
		var found []*gossipv1.Instance
		for !slices.ContainsFunc(found, func(one *gossipv1.Instance) bool { return one.Service == name }) {
			instances, err, isOpen := next()
			if found = must(instances, err); !isOpen {
				t.Fatal("the watch has ended")
			}
		}
		if len(found) != 1 || !found[0].IsExternal || found[0].NodeId != "hosted" {
			t.Fatal("the watch has", found)
		}
	}
}
