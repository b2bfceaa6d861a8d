// The load of the combined faults of `scripts/bench sick-node` through etcd's Go client.
// ../../sick_node/availability.py describes the arguments and the output.
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const timeout = 5 * time.Second

var (
	clients []*clientv3.Client
	key     string
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func timestamp() string {
	now := time.Now()
	return fmt.Sprintf("%d.%09d", now.Unix(), now.Nanosecond())
}

func put(ctx context.Context, number, size int) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	value := make([]byte, size)
	rand.Read(value)
	copy(value, fmt.Sprintf("%d ", number))
	startedAt := timestamp()
	response, err := clients[number%len(clients)].Put(ctx, key, string(value))
	if err != nil {
		fmt.Println("put", startedAt, timestamp(), "uncertain", number, 0, err)
		return false
	}
	fmt.Println("put", startedAt, timestamp(), "ok", number, response.Header.Revision)
	return true
}

func get(ctx context.Context, client *clientv3.Client) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	startedAt := timestamp()
	response, err := client.Get(ctx, key)
	if err != nil {
		fmt.Println("get", startedAt, timestamp(), "rejected", 0, 0, err)
		return
	}
	number, _, _ := bytes.Cut(response.Kvs[0].Value, []byte(" "))
	fmt.Println("get", startedAt, timestamp(), "ok", string(number), response.Kvs[0].ModRevision)
}

func main() {
	for endpoint := range strings.SplitSeq(os.Args[1], ",") {
		clients = append(clients, must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()})))
	}
	key = os.Args[2]
	rate, size := must(strconv.ParseFloat(os.Args[3], 64)), must(strconv.Atoi(os.Args[4]))

	ctx, cancel := context.WithCancel(context.Background())
	for number := range clients {
		if !put(ctx, number, size) {
			log.Fatal("the first put failed")
		}
	}
	fmt.Println("ready")

	go func() {
		io.Copy(io.Discard, os.Stdin)
		cancel()
	}()
	var requests sync.WaitGroup
	ticks := time.Tick(time.Duration(float64(time.Second) / rate / float64(len(clients))))
	for number := len(clients); ; number++ {
		select {
		case <-ticks:
		case <-ctx.Done():
			requests.Wait()
			return
		}
		requests.Go(func() {
			if put(ctx, number, size) {
				get(ctx, clients[(number+1)%len(clients)])
			}
		})
	}
}
