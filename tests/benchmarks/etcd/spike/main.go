// The load of `scripts/bench spike` through etcd's Go client.
// ../../sick_node/spike.py describes the arguments and the output.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	timeout     = 5 * time.Second
	ttlSeconds  = 10
	concurrency = 600
	valueBytes  = 100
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

func put(client *clientv3.Client, key string) {
	ctx, cancel := context.WithTimeout(client.Ctx(), timeout)
	defer cancel()
	startedAt := timestamp()
	if _, err := client.Put(ctx, key, strings.Repeat("v", valueBytes)); err != nil {
		fmt.Println("put", startedAt, timestamp(), "uncertain", 0, 0, err)
	} else {
		fmt.Println("put", startedAt, timestamp(), "ok", 0, 0)
	}
}

func holdLease(client *clientv3.Client) {
	lease := must(client.Grant(client.Ctx(), ttlSeconds))
	renewals := must(client.KeepAlive(client.Ctx(), lease.ID))
	go func() {
		for range renewals {
		}
		fmt.Println("lost", timestamp(), 0)
	}()
}

func main() {
	endpoints, key := strings.Split(os.Args[1], ","), os.Args[2]
	rate, clients := must(strconv.ParseFloat(os.Args[3], 64)), make([]*clientv3.Client, must(strconv.Atoi(os.Args[4])))
	var (
		isStopping atomic.Bool
		requests   sync.WaitGroup
	)
	for number := range clients {
		first := number % len(endpoints)
		rotated := slices.Concat(endpoints[first:], endpoints[:first])
		clients[number] = must(clientv3.New(clientv3.Config{Endpoints: rotated, Logger: zap.NewNop()}))
		requests.Go(func() { holdLease(clients[number]) })
	}
	requests.Wait()
	go func() {
		io.Copy(io.Discard, os.Stdin)
		isStopping.Store(true)
	}()
	fmt.Println("ready")
	if rate == 0 {
		for number := range concurrency {
			requests.Go(func() {
				for !isStopping.Load() {
					put(clients[number%len(clients)], key)
				}
			})
		}
	} else {
		for number, dueAt := 0, time.Now(); !isStopping.Load(); number++ {
			requests.Go(func() { put(clients[number%len(clients)], key) })
			dueAt = dueAt.Add(time.Duration(float64(time.Second) / rate))
			time.Sleep(time.Until(dueAt))
		}
	}
	requests.Wait()
}
