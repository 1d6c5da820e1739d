// The Go program of the contract suite. It runs the requests on its standard input with the package gossip.
package main

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

var gates sync.Map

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
		seconds, _ := strconv.ParseFloat(arguments[1], 64)
		return nil, client.Put(ctx, name, "value", gossip.WithTTL(time.Duration(seconds*1e9)))
	case "delete":
		_, err := client.Delete(ctx, name)
		return nil, err
	case "create":
		created, err := client.Create(ctx, name, arguments[1])
		return []string{strconv.FormatBool(created)}, err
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
	case "copies":
		_, err := client.Cluster.WaitForCopies(ctx, &gossipv1.ClusterServiceWaitForCopiesRequest{Nodes: uint32(parse(name)), AllWrites: true})
		return nil, err
	case "register":
		return nil, client.Register(forever, &gossip.Registration{Service: name, Address: arguments[1], Port: uint32(parse(arguments[2]))})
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
	return nil, fmt.Errorf("%s is no verb of the contract", verb)
}

func sell(ctx context.Context, client *gossip.Client, key, mode string, emit func(...string)) error {
	gate := make(chan bool)
	gates.Store(key, gate)
	report := func(_ any, err error) string {
		return map[bool]string{true: "confirmed", false: cmp.Or(gossip.Reason(err), "-")}[err == nil]
	}
	for range 2 {
		ctx := gossip.WithReceipt(ctx)
		if err := write(ctx, client, key, strings.HasSuffix(mode, "upload")); err != nil {
			return err
		}
		emit("written")
		<-gate
		emit(report(client.GetCounter(ctx, key)), report(nil, client.WaitForCopies(ctx, 1)))
	}
	return nil
}

func write(ctx context.Context, client *gossip.Client, key string, isUpload bool) error {
	if !isUpload {
		return client.Put(ctx, key, "sale")
	}
	upload, err := client.KV.PutMany(ctx)
	if err != nil {
		return err
	}
	_ = upload.Send(&gossipv1.KeyValueServicePutManyRequest{Entries: []*gossipv1.PutManyEntry{{Key: key, Value: gossip.Text("sale")}}})
	_, err = upload.CloseAndRecv()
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
