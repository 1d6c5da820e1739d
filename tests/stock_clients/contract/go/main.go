// The Go program of the contract suite. It runs the requests on its standard input with the package gossip.
package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

var gates, holds sync.Map

var lastMirror atomic.Pointer[gossip.Mirror]

func main() {
	client, err := gossip.Connect()
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Split(strings.ReplaceAll(lines.Text(), "''", ""), " ")
		respond := func(kind string, rest ...string) {
			fmt.Println(strings.Join(append([]string{words[0], kind}, rest...), " "))
		}
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Duration(parse(words[1]))*time.Second)
			defer cancel()
			result, err := run(ctx, client, words[2], words[3:], func(item ...string) { respond("item", item...) })
			if err == nil {
				respond("ok", result...)
			}
			if err == nil || err == errEnded {
				return
			}
			effect := map[bool]string{true: "maybe", false: "no"}[gossip.MayHaveTakenEffect(err)]
			respond("error", append([]string{cmp.Or(gossip.Reason(err), "-"), effect}, strings.Fields(err.Error())...)...)
		}()
	}
}

func run(ctx context.Context, client *gossip.Client, verb string, arguments []string, emit func(...string)) ([]string, error) {
	name, forever := arguments[0], context.Background()
	switch verb {
	case "get":
		value, found, err := client.Get(ctx, name)
		if !found {
			return nil, err
		}
		return []string{value}, nil
	case "put":
		return nil, client.Put(ctx, name, arguments[1])
	case "peek":
		return []string{lastMirror.Load().Get(name).GetValue().GetText()}, nil
	case "expire":
		return nil, client.Put(ctx, name, "value", gossip.WithTTL(parseSeconds(arguments[1])))
	case "touch":
		found, err := client.Touch(ctx, name, time.Hour)
		return []string{fmt.Sprint(found)}, err
	case "delete":
		_, err := client.Delete(ctx, name)
		return nil, err
	case "create":
		_, err := client.Create(ctx, name, arguments[1])
		if gossip.Reason(err) == "CONDITION_FAILED" {
			return []string{"false"}, nil
		}
		return []string{"true"}, err
	case "append":
		attempts := 0
		_, err := client.Update(ctx, name, func(entry *gossipv1.Entry) (*gossipv1.Value, error) {
			attempts++
			return gossip.Text(entry.GetValue().GetText() + arguments[1] + ","), nil
		})
		return []string{strconv.Itoa(attempts)}, err
	case "nest":
		_, err := client.Update(ctx, name, func(entry *gossipv1.Entry) (_ *gossipv1.Value, err error) {
			if entry == nil {
				_, err = client.Update(ctx, name, func(*gossipv1.Entry) (*gossipv1.Value, error) { return gossip.Text("inner"), nil })
			}
			return gossip.Text(entry.GetValue().GetText() + ",outer"), err
		})
		return nil, err
	case "list":
		var keys []string
		for entry, err := range client.List(ctx, name) {
			if err != nil {
				return nil, err
			}
			keys = append(keys, entry.Key)
		}
		return keys, nil
	case "counter":
		value, err := client.GetCounter(ctx, name)
		return []string{fmt.Sprint(value)}, err
	case "drain":
		return nil, client.Drain(ctx, &gossip.Registration{Service: name, Address: arguments[1], Port: uint32(parse(arguments[2]))}, 0)
	case "close":
		client.Close()
		return nil, nil
	case "proceed":
		gate, _ := gates.Load(name)
		gate.(chan bool) <- true
		return nil, nil
	case "sell":
		return nil, sell(forever, client, name, arguments[1], emit)
	case "keys":
		for event, err := range client.WatchPrefix(forever, name) {
			if err != nil {
				return nil, err
			} else if event.Key != "" {
				emit(event.Key + "=" + event.Entry.GetValue().GetText())
			}
		}
	case "add":
		value, err := client.Add(ctx, name, parse(arguments[1]))
		return []string{fmt.Sprint(value)}, err
	case "publish":
		return nil, client.Publish(ctx, name, arguments[1])
	case "deposit":
		return nil, client.Put(gossip.WithCopies(ctx, gossip.Copies{Nodes: int(parse(arguments[2]))}), name, arguments[1])
	case "copies":
		_, err := client.Cluster.WaitForCopies(ctx, &gossipv1.ClusterServiceWaitForCopiesRequest{Nodes: uint32(parse(name)), AllWrites: true})
		return nil, err
	case "register":
		return nil, client.Register(forever, &gossip.Registration{Service: name, Address: arguments[1], Port: uint32(parse(arguments[2]))})
	case "enrol":
		_, err := client.RegisterPermanently(ctx, &gossip.Registration{
			Service: name, Port: uint32(parse(arguments[1])), Metadata: map[string]string{"port": arguments[1]},
			Weight: new(uint32(parse(arguments[2]))), Check: &gossipv1.Check{Heartbeat: durationpb.New(time.Hour)},
		})
		return nil, err
	case "beat":
		found, err := client.Heartbeat(ctx, &gossip.Registration{Service: name, Port: uint32(parse(arguments[1]))}, arguments[2])
		return []string{fmt.Sprint(found)}, err
	case "flag":
		if err := client.Put(ctx, name, "value", gossip.WithFlags(uint64(parse(arguments[1])))); err != nil {
			return nil, err
		}
		entries, err := client.GetMany(ctx, []string{name})
		return []string{fmt.Sprint(entries[name].GetFlags())}, err
	case "audit":
		var keys []string
		for entry, err := range client.Browse(ctx, name, gossip.BrowseOptions{Linearizable: true}) {
			if err != nil {
				return nil, err
			}
			keys = append(keys, entry.Key)
		}
		return keys, nil
	case "resolve":
		instances, err := client.Resolve(ctx, name)
		return listAddresses(instances), err
	case "watch":
		for instances, err := range client.WatchService(forever, name) {
			if err != nil {
				return nil, err
			}
			emit(listAddresses(instances)...)
		}
	case "subscribe", "gaps":
		for response, err := range client.Subscribe(forever, name) {
			if err != nil {
				return nil, err
			} else if verb == "gaps" && response.ResetCause == gossipv1.ResetCause_RESET_CAUSE_EVENTS_MAY_BE_LOST {
				emit("gap")
			} else if verb == "subscribe" && response.Event != nil {
				emit(response.Event.Payload.GetText())
			}
		}
	case "mirror":
		return nil, followMirror(client.Mirror(forever, name), emit)
	}
	return runConditional(ctx, client, verb, arguments, emit)
}

// errEnded ends a stream without a further response.
var errEnded = errors.New("the stream has ended")

func runConditional(ctx context.Context, client *gossip.Client, verb string, arguments []string, emit func(...string)) ([]string, error) {
	name, forever := arguments[0], context.Background()
	found, _ := holds.Load(name)
	hold, _ := found.(*gossip.Hold)
	finish := func(item string, err error) ([]string, error) {
		if err == nil {
			emit(item)
		}
		return nil, cmp.Or(err, errEnded)
	}
	switch verb {
	case "hold":
		gate := openGate(name)
		options := []gossip.LockOption{gossip.WithLockTTL(parseSeconds(arguments[2])), gossip.WithLockValue(arguments[4]), gossip.WithLockLimit(int(parse(arguments[5])))}
		if arguments[3] != "-" {
			options = append(options, gossip.WithLockWait(parseSeconds(arguments[3])))
		}
		hold, err := client.Lock(forever, arguments[1], options...)
		if err != nil {
			return nil, err
		}
		holds.Store(name, hold)
		emit("held", fmt.Sprint(hold.Token()), fmt.Sprint(hold.Place()))
		select {
		case <-gate:
		case <-hold.Context().Done():
			emit(map[bool]string{true: "lost", false: "cancelled"}[gossip.Reason(context.Cause(hold.Context())) == "LOCK_LOST"])
			<-gate
		}
		return finish("released", hold.Release())
	case "abandon":
		gate := openGate(name)
		cancellable, cancel := context.WithCancel(forever)
		go func() { <-gate; cancel() }()
		if _, err := client.Lock(cancellable, arguments[1], gossip.WithLockTTL(time.Minute)); err == nil {
			return finish("held", nil)
		}
		return finish("cancelled", nil)
	case "holds":
		return []string{strconv.FormatBool(hold.Context().Err() == nil)}, nil
	case "lead":
		return nil, client.Register(forever, &gossip.Registration{Service: arguments[1], Address: "192.0.2.7", Port: 1, Hold: hold.InstanceHold()})
	case "fenced":
		_, err := client.Apply(ctx, gossip.Transaction{Hold: hold, Put: map[string]string{arguments[1]: arguments[2]}})
		return nil, err
	case "leader":
		for leader, err := range client.WatchLock(forever, name) {
			if err != nil {
				return nil, err
			} else if leader == nil {
				emit()
			} else {
				emit(fmt.Sprint(leader.Token), leader.Value)
			}
		}
	case "read":
		entries, err := client.GetMany(ctx, arguments[1:], map[string][]gossip.ReadOption{"linearizable": {gossip.Linearizable()}}[name]...)
		var pairs []string
		for _, key := range arguments[1:] {
			pairs = append(pairs, key+"="+entries[key].GetValue().GetText())
		}
		return pairs, err
	case "confirm":
		value, _, err := client.Get(ctx, name, gossip.Linearizable())
		return []string{value}, err
	case "claim":
		entry, err := client.Create(ctx, name, arguments[1], gossip.WithTTL(10*time.Minute))
		if err != nil {
			return nil, err
		}
		put := map[string]string{name: entry.Value.GetText() + "!"}
		_, err = client.Apply(ctx, gossip.Transaction{Conditions: gossip.Entries{name: entry}, Put: put, KeepExpiry: true})
		return []string{entry.Value.GetText()}, err
	case "rename":
		gate := openGate(name)
		entries, err := client.GetMany(ctx, arguments[1:])
		if err != nil {
			return nil, err
		}
		emit("read")
		<-gate
		put := map[string]string{arguments[2]: entries[arguments[1]].GetValue().GetText()}
		_, err = client.Apply(ctx, gossip.Transaction{Conditions: entries, Put: put, Delete: arguments[1:2]})
		return finish("written", err)
	case "linger":
		var options []gossip.PutOption
		if arguments[2] != "-" {
			options = append(options, gossip.WithTTL(parseSeconds(arguments[2])))
		}
		gate := openGate(name)
		linger := sync.OnceFunc(func() { emit("read"); <-gate })
		_, err := client.Update(ctx, arguments[1], func(entry *gossipv1.Entry) (*gossipv1.Value, error) {
			linger()
			return gossip.Text(entry.GetValue().GetText() + "+"), nil
		}, options...)
		return finish("written", err)
	}
	return nil, fmt.Errorf("%s is no verb of the contract", verb)
}

func openGate(name string) chan bool {
	gate := make(chan bool)
	gates.Store(name, gate)
	return gate
}

func parseSeconds(word string) time.Duration {
	seconds, _ := strconv.ParseFloat(word, 64)
	return time.Duration(seconds * 1e9)
}

func sell(ctx context.Context, client *gossip.Client, key, mode string, emit func(...string)) error {
	gate := openGate(key)
	report := func(_ any, err error) string {
		return map[bool]string{true: "confirmed", false: cmp.Or(gossip.Reason(err), "-")}[err == nil]
	}
	for range 2 {
		ctx := gossip.WithReceipt(ctx)
		if err := write(ctx, client, key, mode); err != nil {
			return err
		}
		emit("written")
		<-gate
		emit(report(client.GetCounter(ctx, key)), report(nil, client.WaitForCopies(ctx, 1)))
	}
	return nil
}

func write(ctx context.Context, client *gossip.Client, key, mode string) error {
	if mode == "publish" {
		return client.Publish(ctx, key, "sale")
	} else if !strings.HasSuffix(mode, "upload") {
		return client.Put(ctx, key, "sale")
	}
	upload, err := client.KV.PutMany(ctx)
	if err != nil {
		return err
	}
	_ = upload.Send(&gossipv1.KeyValueServicePutManyRequest{Entries: []*gossipv1.PutManyEntry{{Key: key, Value: gossip.Text("sale")}}})
	if mode == "failed-upload" {
		_ = upload.Send(&gossipv1.KeyValueServicePutManyRequest{})
	}
	if _, err = upload.CloseAndRecv(); mode == "failed-upload" && gossip.Reason(err) == "INVALID_ARGUMENT" {
		return nil
	}
	return err
}

func followMirror(mirror *gossip.Mirror, emit func(...string)) error {
	if err := mirror.Wait(context.Background()); err != nil {
		return err
	}
	lastMirror.Store(mirror)
	for last := []string(nil); ; time.Sleep(20 * time.Millisecond) {
		item := []string{map[bool]string{true: "current", false: "stale"}[mirror.Problem() == nil]}
		for key, entry := range mirror.Snapshot() {
			item = append(item, key+"="+entry.Value.GetText())
		}
		if slices.Sort(item[1:]); !slices.Equal(item, last) {
			last = item
			emit(item...)
		}
	}
}

func listAddresses(instances []*gossipv1.Instance) (addresses []string) {
	for _, instance := range instances {
		addresses = append(addresses, fmt.Sprint(instance.Address, ":", instance.Port))
	}
	return addresses
}

func parse(word string) int64 {
	number, err := strconv.ParseInt(word, 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	return number
}
