// Runs the recipes of etcd's Go client through a leader failover: locks, elections, transactions and a watch.
// Prints "kill" when the leader may be killed, and "done" at the end. Exits on any error.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	workers = 4
	rounds  = 5 // of each worker, before the leader dies and again after it
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// retry calls work until it succeeds. A request in flight during the failover may fail, and this client does not
// retry writes.
func retry(ctx context.Context, work func() error) {
	for {
		err := work()
		if err == nil {
			return
		}
		if ctx.Err() != nil {
			log.Fatal(err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// increment adds 1 to the number in a key, once for each round.
func increment(ctx context.Context, client *clientv3.Client, key string) {
	for range rounds {
		retry(ctx, func() error {
			_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
				number, _ := strconv.Atoi(stm.Get(key))
				stm.Put(key, strconv.Itoa(number+1))
				return nil
			}, concurrency.WithAbortContext(ctx))
			return err
		})
	}
}

// incrementLocked is increment with a lock instead of a transaction, so two concurrent holders would lose an update.
func incrementLocked(ctx context.Context, client *clientv3.Client, session *concurrency.Session, key string) {
	mutex := concurrency.NewMutex(session, "/lock")
	for range rounds {
		retry(ctx, func() error { return mutex.Lock(ctx) })
		var number int
		retry(ctx, func() error {
			response, err := client.Get(ctx, key)
			if err == nil && len(response.Kvs) > 0 {
				number, err = strconv.Atoi(string(response.Kvs[0].Value))
			}
			return err
		})
		retry(ctx, func() error {
			_, err := client.Put(ctx, key, strconv.Itoa(number+1))
			return err
		})
		retry(ctx, func() error { return mutex.Unlock(ctx) })
	}
}

func inParallel(work func(number int)) {
	var group sync.WaitGroup
	for number := range workers {
		group.Go(func() { work(number) })
	}
	group.Wait()
}

func checkCounter(ctx context.Context, client *clientv3.Client, key string, minimum int) {
	response, err := client.Get(ctx, key)
	must(err)
	number, err := strconv.Atoi(string(response.Kvs[0].Value))
	must(err)
	if number < minimum {
		log.Fatalf("%s is %d, expected at least %d", key, number, minimum)
	}
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ","), DialTimeout: 5 * time.Second})
	must(err)
	sessions := make([]*concurrency.Session, workers)
	for number := range workers {
		sessions[number], err = concurrency.NewSession(client, concurrency.WithTTL(30))
		must(err)
	}
	events := client.Watch(clientv3.WithRequireLeader(ctx), "/counted", clientv3.WithRev(1))

	first := concurrency.NewElection(sessions[0], "/election")
	must(first.Campaign(ctx, "first"))
	leaders := first.Observe(ctx)
	if leader := <-leaders; string(leader.Kvs[0].Value) != "first" {
		log.Fatalf("the leader is %s", leader.Kvs[0].Value)
	}

	round := func(number int) {
		increment(ctx, client, "/counted")
		incrementLocked(ctx, client, sessions[number], "/locked")
	}
	inParallel(round)
	fmt.Println("kill")
	inParallel(round)
	// A request whose response was lost is retried, and may count twice.
	checkCounter(ctx, client, "/counted", 2*workers*rounds)
	checkCounter(ctx, client, "/locked", 2*workers*rounds)

	second := concurrency.NewElection(sessions[1], "/election")
	campaignResult := make(chan error, 1)
	go func() { campaignResult <- second.Campaign(ctx, "second") }()
	must(first.Proclaim(ctx, "still first"))
	retry(ctx, func() error { return first.Resign(ctx) })
	must(<-campaignResult)
	for leader := range leaders {
		if string(leader.Kvs[0].Value) == "second" {
			break
		}
	}

	for next := 1; next <= 2*workers*rounds; {
		response := <-events
		must(response.Err())
		for _, event := range response.Events {
			if number, _ := strconv.Atoi(string(event.Kv.Value)); number != next {
				log.Fatalf("the watch delivered %d, expected %d", number, next)
			}
			next++
		}
	}
	for _, session := range sessions {
		must(session.Close())
	}
	fmt.Println("done")
}
