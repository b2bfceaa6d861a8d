// The load of `scripts/bench sick-node` through etcd's Go client.
// ../../sick_node/client_log.py describes the arguments and the output.
//
// This client spreads its calls over all endpoints. To start a stream at a certain node, a client
// has only that endpoint at first, and gets the others once the stream has delivered a response.
package main

import (
	"bufio"
	"context"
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

const (
	timeout      = 5 * time.Second
	watchWait    = 20 * time.Second
	ttlSeconds   = 5
	pollInterval = 50 * time.Millisecond
)

var (
	endpoints []string
	key       string

	mutex                sync.Mutex // guards the next two variables
	output               = bufio.NewWriter(os.Stdout)
	acknowledgedRevision int64

	watchedRevision atomic.Int64
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func timestamp() string {
	now := time.Now()
	return fmt.Sprintf("%d.%09d", now.Unix(), now.Nanosecond())
}

func record(fields ...any) {
	mutex.Lock()
	defer mutex.Unlock()
	fmt.Fprintln(output, fields...)
}

func connect(endpoints ...string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	check(err)
	return client
}

func holdLease(index int) {
	client := connect(endpoints[index])
	lease, err := client.Grant(client.Ctx(), ttlSeconds)
	check(err)
	_, err = client.Put(client.Ctx(), fmt.Sprintf("%s-lock%d", key, index), "", clientv3.WithLease(lease.ID))
	check(err)
	renewals, err := client.KeepAlive(client.Ctx(), lease.ID)
	check(err)
	<-renewals
	client.SetEndpoints(endpoints...)
	go func() {
		for range renewals {
		}
		record("lost", timestamp(), index)
	}()
}

// watch requires a leader and resumes after an error, as Kubernetes does.
func watch(firstRevision int64) {
	client := connect(endpoints[0])
	addEndpoints := sync.OnceFunc(func() { client.SetEndpoints(endpoints...) })
	for {
		ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(client.Ctx()))
		for response := range client.Watch(ctx, key, clientv3.WithRev(max(firstRevision, watchedRevision.Load()+1))) {
			addEndpoints()
			for _, event := range response.Events {
				record("event", timestamp(), string(event.Kv.Value), event.Kv.ModRevision)
				watchedRevision.Store(event.Kv.ModRevision)
			}
		}
		cancel()
		time.Sleep(pollInterval)
	}
}

func send(client *clientv3.Client, number int64) {
	ctx, cancel := context.WithTimeout(client.Ctx(), timeout)
	defer cancel()
	startedAt := timestamp()
	if number%2 == 1 {
		response, err := client.Get(ctx, key)
		if err != nil {
			record("get", startedAt, timestamp(), "rejected", 0, 0, err)
			return
		}
		record("get", startedAt, timestamp(), "ok", string(response.Kvs[0].Value), response.Kvs[0].ModRevision)
		acknowledge(response.Kvs[0].ModRevision)
		return
	}
	response, err := client.Put(ctx, key, strconv.FormatInt(number, 10))
	if err != nil {
		record("put", startedAt, timestamp(), "uncertain", number, 0, err)
		return
	}
	record("put", startedAt, timestamp(), "ok", number, response.Header.Revision)
	acknowledge(response.Header.Revision)
}

func acknowledge(revision int64) {
	mutex.Lock()
	defer mutex.Unlock()
	acknowledgedRevision = max(acknowledgedRevision, revision)
}

func sendUntilEndOfInput(client *clientv3.Client, rate float64, workerCount int) {
	var (
		isStopping atomic.Bool
		lastNumber atomic.Int64
		requests   sync.WaitGroup
	)
	go func() {
		io.Copy(io.Discard, os.Stdin)
		isStopping.Store(true)
	}()
	for range workerCount {
		requests.Go(func() {
			for !isStopping.Load() {
				send(client, lastNumber.Add(1))
			}
		})
	}
	for dueAt := time.Now(); workerCount == 0 && !isStopping.Load(); {
		dueAt = dueAt.Add(time.Duration(float64(time.Second) / rate))
		time.Sleep(time.Until(dueAt))
		requests.Go(func() { send(client, lastNumber.Add(1)) })
	}
	requests.Wait()
}

func awaitWatch() {
	deadline := time.Now().Add(watchWait)
	for watchedRevision.Load() < acknowledgedRevision && time.Now().Before(deadline) {
		time.Sleep(pollInterval)
	}
}

func main() {
	endpoints, key = strings.Split(os.Args[1], ","), os.Args[2]
	rate, err := strconv.ParseFloat(os.Args[3], 64)
	check(err)
	workerCount, err := strconv.Atoi(os.Args[4])
	check(err)

	for index := range endpoints {
		holdLease(index)
	}
	client := connect(endpoints...)
	if send(client, 0); acknowledgedRevision == 0 {
		log.Fatal("the first put failed")
	}
	go watch(acknowledgedRevision)
	awaitWatch()
	fmt.Println("ready")

	sendUntilEndOfInput(client, rate, workerCount)
	awaitWatch()
	mutex.Lock()
	check(output.Flush())
}
