// The load on the narrow links of `scripts/bench sick-node` through etcd's Go client.
// ../../sick_node/overload.py describes the arguments and the output.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const timeout = 5 * time.Second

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

func put(client *clientv3.Client, key string, number int64, size int) {
	ctx, cancel := context.WithTimeout(client.Ctx(), timeout)
	defer cancel()
	value := make([]byte, size)
	rand.Read(value)
	startedAt := timestamp()
	if response, err := client.Put(ctx, key, string(value)); err != nil {
		fmt.Println("put", startedAt, timestamp(), "uncertain", number, 0, err)
	} else {
		fmt.Println("put", startedAt, timestamp(), "ok", number, response.Header.Revision)
	}
}

func main() {
	size, endpoints, key := must(strconv.Atoi(os.Args[1])), strings.Split(os.Args[2], ","), os.Args[3]
	rate, writerCount := must(strconv.ParseFloat(os.Args[4], 64)), must(strconv.Atoi(os.Args[5]))
	client := must(clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}))
	var (
		isStopping atomic.Bool
		lastNumber atomic.Int64
		requests   sync.WaitGroup
	)
	go func() {
		io.Copy(io.Discard, os.Stdin)
		isStopping.Store(true)
	}()
	fmt.Println("ready")
	for range writerCount {
		requests.Go(func() {
			for !isStopping.Load() {
				put(client, key, lastNumber.Add(1), size)
			}
		})
	}
	for dueAt := time.Now(); writerCount == 0 && !isStopping.Load(); {
		requests.Go(func() { put(client, key, lastNumber.Add(1), size) })
		dueAt = dueAt.Add(time.Duration(float64(time.Second) / rate))
		time.Sleep(time.Until(dueAt))
	}
	requests.Wait()
}
