// Members is a node of memberlist or of serf for bench/peers: see the protocol in bench/peers/nodes.py.
//
//	members memberlist|serf NAME HOST:PORT [SEED...]
package main

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"strconv"
	"sync"

	"github.com/hashicorp/memberlist"
	"github.com/hashicorp/serf/serf"
)

func main() {
	if len(os.Args) < 4 {
		log.Fatal("usage: members memberlist|serf NAME HOST:PORT [SEED...]")
	}
	host, text, err := net.SplitHostPort(os.Args[3])
	check(err)
	port, err := strconv.Atoi(text)
	check(err)
	config := memberlist.DefaultLANConfig()
	config.Name, config.BindAddr, config.BindPort, config.AdvertisePort = os.Args[2], host, port, port
	config.LogOutput = io.Discard
	begin := map[string]func(*memberlist.Config, []string) func(string){"memberlist": beginMemberlist, "serf": beginSerf}
	write := begin[os.Args[1]](config, os.Args[4:])
	fmt.Println("ready")
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		write(lines.Text())
	}
}

func beginSerf(members *memberlist.Config, seeds []string) func(string) {
	events := make(chan serf.Event, 1000)
	config := serf.DefaultConfig()
	config.Init()
	config.NodeName, config.MemberlistConfig, config.EventCh = members.Name, members, events
	config.LogOutput = io.Discard
	node, err := serf.Create(config)
	check(err)
	go func() {
		for event := range events {
			switch told := event.(type) {
			case serf.UserEvent:
				fmt.Println("got", told.Name)
			case serf.MemberEvent:
				for _, member := range told.Members {
					switch told.Type {
					case serf.EventMemberJoin:
						fmt.Println("up", member.Name)
					case serf.EventMemberFailed:
						fmt.Println("dead", member.Name)
					}
				}
			}
		}
	}()
	if len(seeds) > 0 {
		_, err = node.Join(seeds, true)
		check(err)
	}
	return func(key string) { check(node.UserEvent(key, []byte("v"), false)) }
}

// rumors is what memberlist leaves to its users: each node passes on once what is new to it.
type rumors struct {
	queue memberlist.TransmitLimitedQueue
	mu    sync.Mutex
	known map[string]bool
}

type rumor []byte

func (r rumor) Invalidates(memberlist.Broadcast) bool { return false }
func (r rumor) Message() []byte                       { return r }
func (r rumor) Finished()                             {}

func (r *rumors) NotifyMsg(message []byte) {
	r.mu.Lock()
	fresh := !r.known[string(message)]
	r.known[string(message)] = true
	r.mu.Unlock()
	if fresh {
		fmt.Println("got", string(message))
		r.queue.QueueBroadcast(rumor(append([]byte(nil), message...)))
	}
}

func (r *rumors) GetBroadcasts(overhead, limit int) [][]byte {
	return r.queue.GetBroadcasts(overhead, limit)
}
func (r *rumors) NodeMeta(int) []byte { return nil }

// LocalState lists all keys for memberlist's periodic push/pull, because a broadcast can miss a node.
func (r *rumors) LocalState(bool) []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	var state []byte
	for key := range r.known {
		state = fmt.Appendln(state, key)
	}
	return state
}

func (r *rumors) MergeRemoteState(state []byte, _ bool) {
	for key := range bytes.FieldsSeq(state) {
		r.NotifyMsg(key)
	}
}

func (r *rumors) NotifyJoin(node *memberlist.Node)  { fmt.Println("up", node.Name) }
func (r *rumors) NotifyLeave(node *memberlist.Node) { fmt.Println("dead", node.Name) }
func (r *rumors) NotifyUpdate(*memberlist.Node)     {}

func beginMemberlist(config *memberlist.Config, seeds []string) func(string) {
	var node *memberlist.Memberlist
	spread := &rumors{known: map[string]bool{}}
	spread.queue.RetransmitMult = config.RetransmitMult
	spread.queue.NumNodes = func() int {
		if node == nil {
			return 1
		}
		return node.NumMembers()
	}
	config.Delegate, config.Events = spread, spread
	node, err := memberlist.Create(config)
	check(err)
	if len(seeds) > 0 {
		_, err = node.Join(seeds)
		check(err)
	}
	return func(key string) { spread.NotifyMsg([]byte(key)) }
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
