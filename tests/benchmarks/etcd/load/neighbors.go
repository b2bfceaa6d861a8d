// The heavy and the light clients of ../../neighbors.py.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	heavyTimeout      = time.Minute
	lightTimeout      = 5 * time.Second
	lightRequestsPerS = 200 // at most, of all light clients together
	lightLeaseSeconds = 5
)

// runToCompletion lets every client send one request at a time, and at most one per interval. Unlike run, it counts
// failed requests and those that complete after "end", because a request may take as long as the measurement.
func runToCompletion(interval, timeout time.Duration, request func(context.Context, *clientv3.Client) error) figures {
	fmt.Println("begin")
	begin := time.Now()
	end := begin.Add(time.Duration(load.Seconds * float64(time.Second)))
	latencies := make([][]time.Duration, load.Clients)
	var failures atomic.Int64
	var workers sync.WaitGroup
	for client := range load.Clients {
		workers.Go(func() {
			time.Sleep(interval * time.Duration(client) / time.Duration(load.Clients))
			for sentAt := time.Now(); sentAt.Before(end); sentAt = time.Now() {
				bounded, cancel := context.WithTimeout(ctx, timeout)
				if request(bounded, instance(client)) != nil {
					failures.Add(1)
				}
				cancel()
				latencies[client] = append(latencies[client], time.Since(sentAt))
				time.Sleep(interval - time.Since(sentAt))
			}
		})
	}
	time.Sleep(time.Until(end))
	fmt.Println("end")
	workers.Wait()

	all := slices.Concat(latencies...)
	result := percentiles(all)
	result["requests"], result["failures"] = float64(len(all)), float64(failures.Load())
	result["ops_per_s"] = (result["requests"] - result["failures"]) / time.Since(begin).Seconds()
	return result
}

// readRanges reads all keys with each request. The keys must exist.
func readRanges(options ...clientv3.OpOption) figures {
	options = append(options, clientv3.WithPrefix())
	return runToCompletion(0, heavyTimeout, func(bounded context.Context, client *clientv3.Client) error {
		response, err := client.Get(bounded, prefix, options...)
		if err == nil && len(response.Kvs) != load.Keys {
			log.Fatalf("a range has %d keys, expected %d", len(response.Kvs), load.Keys)
		}
		return err
	})
}

// runLight connects, keeps a lease alive and prints "idle". A line on standard input starts the measurement.
func runLight(operation clientv3.Op) figures {
	for client := range instances {
		get(client, 0)
	}
	lease, err := instance(0).Grant(ctx, lightLeaseSeconds)
	check(err)
	renewals, err := instance(0).KeepAlive(ctx, lease.ID)
	check(err)
	var hasGivenUp atomic.Bool
	go func() {
		for range renewals {
		}
		hasGivenUp.Store(true)
	}()
	fmt.Println("idle")
	_, err = bufio.NewReader(os.Stdin).ReadString('\n')
	check(err)

	interval := time.Duration(load.Clients) * time.Second / lightRequestsPerS
	result := runToCompletion(interval, lightTimeout, func(bounded context.Context, client *clientv3.Client) error {
		_, err := client.Do(bounded, operation)
		return err
	})
	remaining, err := instance(0).TimeToLive(ctx, lease.ID)
	check(err)
	result["lost_leases"] = 0
	if remaining.TTL < 0 || hasGivenUp.Load() {
		result["lost_leases"] = 1
	}
	return result
}
