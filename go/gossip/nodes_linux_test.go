package gossip_test

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

// waitTimeout bounds every wait. It is generous, and never a measure of speed.
const waitTimeout = 3 * time.Minute

// node is a real node process. The tests need gossip-grpc and dnsmasq on PATH.
type node struct {
	*exec.Cmd
	Event   string `json:"event"`
	ID      string `json:"node_id"`
	Peer    string `json:"peer_address"`
	Address string `json:"client_address"`
}

func (n *node) hang() {
	must(0, n.Process.Signal(syscall.SIGSTOP))
	must(syscall.Wait4(n.Process.Pid, nil, syscall.WUNTRACED, nil))
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func start(t *testing.T, command *exec.Cmd) {
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // a panic skips the cleanup of other tests
	must(0, command.Start())
	t.Cleanup(func() { kill(command) })
}

func kill(command *exec.Cmd) {
	_ = command.Process.Kill()
	_ = command.Wait()
}

func startNode(t *testing.T, id string, flags ...string) *node {
	fixed := []string{"node", "--node-id", id, "--peer-listen", "127.0.0.1:0", "--client-listen", "127.0.0.1:0", "--log-format", "json"}
	n := &node{Cmd: exec.Command("gossip-grpc", append(fixed, flags...)...)}
	n.Env = append(n.Environ(), "DEFAULT_GOSSIP_IN_MEMORY=on") // --data-dir overrides it
	log := must(n.StderrPipe())
	start(t, n.Cmd)
	for lines := bufio.NewScanner(log); n.Event != "node started"; _ = json.Unmarshal(lines.Bytes(), n) {
		if !lines.Scan() {
			t.Fatalf("%s has exited: %s", id, n.Event)
		}
	}
	go io.Copy(io.Discard, log)
	return n
}

// withSetting returns the flag for a configuration file with one line.
func withSetting(t *testing.T, line string) string {
	path := filepath.Join(t.TempDir(), "node.toml")
	must(0, os.WriteFile(path, []byte(line), 0o600))
	return "--config=" + path
}

// startCluster returns ready nodes, and a client of all of them, whose node comes first.
func startCluster(t *testing.T, count int) ([]*node, *gossip.Client) {
	nodes := []*node{startNode(t, "n0")}
	addresses := []string{nodes[0].Address}
	for i := 1; i < count; i++ {
		nodes = append(nodes, startNode(t, fmt.Sprint("n", i), "--join", nodes[0].Peer))
		addresses = append(addresses, nodes[i].Address)
		put(t, connect(t, nodes[i].Address), "ready")
	}
	client := connect(t, addresses...)
	put(t, client, "ready")
	for i, n := range nodes {
		if n.Address == client.Address() {
			nodes[0], nodes[i] = nodes[i], nodes[0]
		}
	}
	return nodes, client
}

func connect(t *testing.T, addresses ...string) *gossip.Client {
	client := must(gossip.New(gossip.Config{Addresses: addresses, RegisterWait: waitTimeout}))
	t.Cleanup(client.Close)
	return client
}

// connectWithLog also returns a function that tells whether the client has logged a text.
func connectWithLog(t *testing.T, config gossip.Config) (*gossip.Client, func(string) bool) {
	log := must(os.Create(filepath.Join(t.TempDir(), "log")))
	config.Logger = slog.New(slog.NewTextHandler(log, nil))
	client := must(gossip.New(config))
	t.Cleanup(func() { client.Close(); log.Close() })
	return client, func(text string) bool { return strings.Contains(string(must(os.ReadFile(log.Name()))), text) }
}

// freeAddress returns an address that stays free, provided that no other test uses its loopback host.
func freeAddress(host string) string {
	probe := must(net.Listen("tcp", host+":0"))
	defer probe.Close()
	return probe.Addr().String()
}

func awaitInstance(t *testing.T, n *node, service string) {
	t.Helper()
	for instances, err := range connect(t, n.Address).WatchService(bounded(t), service) {
		if len(must(instances, err)) > 0 {
			return
		}
	}
	t.Fatal("the instance was not registered")
}

func bounded(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	t.Cleanup(cancel)
	return ctx
}

func putRequest(key string) *gossipv1.KeyValueServicePutRequest {
	return &gossipv1.KeyValueServicePutRequest{Key: key, Value: &gossipv1.Value{Kind: &gossipv1.Value_Text{Text: "on"}}}
}

func put(t *testing.T, client *gossip.Client, key string) {
	must(client.KV.Put(bounded(t), putRequest(key)))
}

func has(t *testing.T, client *gossip.Client, key string) bool {
	t.Helper()
	_, err := client.KV.Get(bounded(t), &gossipv1.KeyValueServiceGetRequest{Key: key})
	if err != nil && gossip.Reason(err) != "KEY_NOT_FOUND" {
		t.Fatal(err)
	}
	return err == nil
}

func eventually(t *testing.T, condition func() bool) {
	t.Helper()
	for ctx := bounded(t); !condition(); time.Sleep(50 * time.Millisecond) {
		if ctx.Err() != nil {
			t.Fatal("the condition was not met in time")
		}
	}
}
