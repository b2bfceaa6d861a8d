// Load through etcd's Go client, on etcd or on the etcd port of danube-raft.
// ../../clients.py describes the argument and the output.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	prefix        = "/bench/"
	fillers       = 1000 // goroutines that write all keys before a run of gets
	watchTimeout  = 10 * time.Second
	probeInterval = 20 * time.Millisecond
)

var load struct {
	Endpoints, Mode                    string
	Clients, Instances, Keys, Watchers int
	ValueBytes                         int     `json:"value_bytes"`
	WarmUp                             float64 `json:"warm_up_s"`
	Seconds                            float64
}

var (
	ctx       = context.Background()
	instances []*clientv3.Client
	value     string
	puts      atomic.Int64
	events    atomic.Int64
)

type figures map[string]float64

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func instance(number int) *clientv3.Client { return instances[number%len(instances)] }

func key(number int) string { return fmt.Sprint(prefix, number%load.Keys) }

func put(client, number int) {
	_, err := instance(client).Put(ctx, key(number), value)
	check(err)
	puts.Add(1)
}

func get(client, number int) {
	response, err := instance(client).Get(ctx, key(number))
	check(err)
	if len(response.Kvs) != 1 {
		log.Fatalf("%s is missing", key(number))
	}
}

// mixed makes every second client a reader.
func mixed(client, number int) {
	if client%2 == 0 {
		put(client, number)
	} else {
		get(client, number)
	}
}

func fill() {
	var workers sync.WaitGroup
	for filler := range fillers {
		workers.Go(func() {
			for number := filler; number < load.Keys; number += fillers {
				put(filler, number)
			}
		})
	}
	workers.Wait()
}

func percentiles(latencies []time.Duration) figures {
	if len(latencies) == 0 {
		log.Fatal("no response arrived during the measurement")
	}
	slices.Sort(latencies)
	ms := func(percent int) float64 { return latencies[len(latencies)*percent/100].Seconds() * 1e3 }
	return figures{"p50_ms": ms(50), "p99_ms": ms(99)}
}

// run lets every client send one request at a time. Responses and events count between "begin" and "end".
func run(request func(client, number int)) figures {
	begin := time.Now().Add(time.Duration(load.WarmUp * float64(time.Second)))
	end := begin.Add(time.Duration(load.Seconds * float64(time.Second)))
	latencies := make([][]time.Duration, load.Clients)
	requests := make([]float64, load.Clients)
	var workers sync.WaitGroup
	for client := range load.Clients {
		workers.Go(func() {
			for number, sentAt := client, time.Now(); sentAt.Before(end); number += load.Clients {
				request(client, number)
				now := time.Now()
				overlap := min(now.Sub(begin), end.Sub(begin)) - max(sentAt.Sub(begin), 0)
				requests[client] += max(overlap, 0).Seconds() / now.Sub(sentAt).Seconds()
				if now.After(begin) && now.Before(end) {
					latencies[client] = append(latencies[client], now.Sub(sentAt))
				}
				sentAt = now
			}
		})
	}
	time.Sleep(time.Until(begin))
	fmt.Println("begin")
	eventsBefore := events.Load()
	time.Sleep(time.Until(end))
	received := events.Load() - eventsBefore
	fmt.Println("end")
	workers.Wait()

	result := percentiles(slices.Concat(latencies...))
	for _, count := range requests {
		result["ops_per_s"] += count / load.Seconds
	}
	if load.Mode == "watch" {
		result["events_per_s"] = float64(received) / load.Seconds
	}
	return result
}

// watch runs writes beside watchers, and fails unless the watchers receive one event each for every put.
func watch(write func(client, number int), options ...clientv3.OpOption) figures {
	current, err := instance(0).Get(ctx, key(0))
	check(err)
	options = append(options, clientv3.WithPrefix(), clientv3.WithCreatedNotify(),
		clientv3.WithRev(current.Header.Revision+1))
	for number := range load.Watchers {
		responses := instance(number).Watch(ctx, prefix, options...)
		<-responses
		go func() {
			for response := range responses {
				check(response.Err())
				events.Add(int64(len(response.Events)))
			}
		}()
	}
	puts.Store(0)
	result := run(write)
	expected := puts.Load() * int64(load.Watchers)
	for received, receivedAt := int64(0), time.Now(); received < expected && time.Since(receivedAt) < watchTimeout; {
		time.Sleep(10 * time.Millisecond)
		if count := events.Load(); count > received {
			received, receivedAt = count, time.Now()
		}
	}
	if events.Load() != expected {
		log.Fatalf("%d events arrived, expected %d", events.Load(), expected)
	}
	return result
}

// nextWrite measures from a line on standard input, which reports that the leader was killed, to the first successful
// put. It starts puts at intervals, because a put that was forwarded to the old leader may wait for seconds.
func nextWrite() figures {
	run(put)
	fmt.Println("idle")
	_, err := bufio.NewReader(os.Stdin).ReadString('\n')
	check(err)
	killedAt, successes := time.Now(), make(chan time.Time)
	for {
		go func() {
			if _, err := instance(0).Put(ctx, key(0), value); err == nil {
				successes <- time.Now()
			}
		}()
		select {
		case writtenAt := <-successes:
			return figures{"next_write_s": writtenAt.Sub(killedAt).Seconds()}
		case <-time.After(probeInterval):
		}
	}
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: load JSON")
	}
	check(json.Unmarshal([]byte(os.Args[1]), &load))
	value = strings.Repeat("v", load.ValueBytes)
	for range load.Instances {
		client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(load.Endpoints, ","), Logger: zap.NewNop()})
		check(err)
		instances = append(instances, client)
	}
	if load.Mode != "overwrite" {
		put(0, 0)
	}
	var result figures
	switch load.Mode {
	case "put":
		result = run(put)
	case "get":
		fill()
		result = run(get)
	case "mixed":
		fill()
		result = run(mixed)
	case "watch":
		result = watch(put)
	case "update":
		result = update()
	case "list":
		result = list()
	case "renew":
		result = renew()
	case "overwrite":
		result = overwrite()
	case "range":
		result = readRanges()
	case "range-keys":
		result = readRanges(clientv3.WithKeysOnly())
	case "light-get":
		result = runLight(clientv3.OpGet(key(0)))
	case "light-put":
		result = runLight(clientv3.OpPut("/light", value))
	case "soak":
		result = soak()
	case "next-write":
		result = nextWrite()
	default:
		log.Fatalf("unknown mode %q", load.Mode)
	}
	check(json.NewEncoder(os.Stdout).Encode(result))
}
