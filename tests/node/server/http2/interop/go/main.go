// The grpc-go client of cases.py.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// sizeCodec sends bytes, and appends the size of each response to a list.
type sizeCodec struct{}

func (sizeCodec) Name() string                        { return "proto" }
func (sizeCodec) Marshal(message any) ([]byte, error) { return message.([]byte), nil }
func (sizeCodec) Unmarshal(data []byte, into any) error {
	sizes := into.(*[]string)
	*sizes = append(*sizes, strconv.Itoa(len(data)))
	return nil
}

func runSteps(stream grpc.ClientStream, cancel func(), steps []string) (sizes []string, err error) {
	for _, step := range steps {
		switch step {
		case "read":
			err = stream.RecvMsg(&sizes)
		case "close":
			_ = stream.CloseSend()
		case "cancel":
			cancel()
		default:
			size, text, _ := strings.Cut(step, ":")
			width, _ := strconv.Atoi(size)
			_ = stream.SendMsg(fmt.Appendf(nil, "%-*s", width, text)) // RecvMsg returns the status
		}
	}
	for err == nil {
		err = stream.RecvMsg(&sizes)
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return sizes, err
}

func runCase(connection *grpc.ClientConn, words []string) string {
	timeout, _ := time.ParseDuration(words[1] + "ms")
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "echo", "value", "echo-bin", "\xab\xab\xab\xab")
	kind := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream, err := connection.NewStream(ctx, kind, "/"+words[0], grpc.ForceCodec(sizeCodec{}), grpc.UseCompressor(words[2]))
	var header, trailer metadata.MD
	var sizes []string
	if err == nil {
		sizes, err = runSteps(stream, cancel, words[3:])
		header, _ = stream.Header()
		trailer = stream.Trailer()
	}
	return fmt.Sprintf("%d|%x|%s|%x|%s", status.Code(err), status.Convert(err).Message(),
		strings.Join(header["echo"], ""), strings.Join(trailer["echo-bin"], ""), strings.Join(sizes, ","))
}

func main() {
	connection, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		log.Fatal(err)
	}
	var results []chan string
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		result, words := make(chan string), strings.Fields(lines.Text())
		results = append(results, result)
		go func() { result <- runCase(connection, words) }()
	}
	for _, result := range results {
		fmt.Println(<-result)
	}
}
