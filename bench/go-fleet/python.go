package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
)

// A process for each pod would not fit in memory. Each pod still has its own client and connection.
const podsPerProcess = 25

// message is a request to bench/fleet_pods.py, or one of its results.
type message struct {
	ID    int64  `json:"id"`
	Op    string `json:"op"`
	Pod   int    `json:"pod"`
	Name  string `json:"name"`
	Host  string `json:"host"`
	Port  int    `json:"port"`
	Count int    `json:"count"`
	Value string `json:"value"`
	Error string `json:"error"`
}

func (m message) err() error {
	if m.Error == "" {
		return nil
	}
	return errors.New(m.Error)
}

type pythonProcess struct {
	sending  sync.Mutex
	requests *json.Encoder
	handlers sync.Map // by the ID of the request
	lastID   atomic.Int64
}

var pythonProcesses []*pythonProcess

func startPythonProcess() *pythonProcess {
	process := exec.Command(*python, "-m", "bench.fleet_pods")
	process.Stderr = must(os.OpenFile("pods.log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	p := &pythonProcess{requests: json.NewEncoder(must(process.StdinPipe()))}
	results := json.NewDecoder(must(process.StdoutPipe()))
	must(0, process.Start())
	go func() {
		for {
			var result message
			if err := results.Decode(&result); err != nil {
				log.Fatalf("a process of pods has exited (%v):\n%s", err, readLogTail("pods.log"))
			}
			if handle, ok := p.handlers.Load(result.ID); ok {
				handle.(func(message))(result)
			}
		}
	}()
	return p
}

func (p *pythonProcess) send(request message) {
	p.sending.Lock()
	defer p.sending.Unlock()
	_ = p.requests.Encode(request) // the reader of the results reports an exit
}

type pythonClient struct {
	*pythonProcess
	kvCalls // only the operator writes, and is a Go client
	pod     int
	ctx     context.Context
}

func connectPython(ctx context.Context, pod int, addresses []string) client {
	c := pythonClient{pythonProcess: pythonProcesses[pod%len(pythonProcesses)], pod: pod, ctx: ctx}
	c.send(message{Op: "connect", Pod: pod, Name: strings.Join(addresses, ",")})
	context.AfterFunc(ctx, func() { c.send(message{Op: "close", Pod: pod}) })
	return c
}

// start passes each result of a request to handle, until the context ends.
func (c pythonClient) start(ctx context.Context, request message, handle func(message)) {
	request.ID, request.Pod = c.lastID.Add(1), c.pod
	c.handlers.Store(request.ID, handle)
	c.send(request)
	context.AfterFunc(ctx, func() {
		c.handlers.Delete(request.ID)
		c.send(message{Op: "cancel", ID: request.ID})
	})
}

// call waits for the first result of a request.
func (c pythonClient) call(ctx context.Context, request message) error {
	waiting, done := context.WithCancelCause(ctx)
	c.start(ctx, request, func(result message) { done(result.err()) })
	if <-waiting.Done(); context.Cause(waiting) != context.Canceled {
		return context.Cause(waiting)
	}
	return nil
}

func (c pythonClient) register(held context.Context, service string, port int) {
	countError(c.call(held, message{Op: "register", Name: service, Host: instanceHost, Port: port}))
}

func (c pythonClient) watchService(service string, report func(int, int)) {
	c.start(c.ctx, message{Op: "watchService", Name: service}, func(list message) {
		countError(list.err())
		report(list.Count, list.Port)
	})
}

func (c pythonClient) watchFlags(report func(string)) {
	c.start(c.ctx, message{Op: "watchFlags"}, func(event message) {
		countError(event.err())
		report(event.Value)
	})
}

func (c pythonClient) get(ctx context.Context, key string) error {
	return c.call(ctx, message{Op: "get", Name: key})
}
