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

// repeat calls work until it succeeds. A request in flight during the failover may fail, and this client does not
// retry writes.
func repeat(ctx context.Context, work func() error) {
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

// count adds 1 to the number in a key, once for each round.
func count(ctx context.Context, client *clientv3.Client, key string) {
	for range rounds {
		repeat(ctx, func() error {
			_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
				number, _ := strconv.Atoi(stm.Get(key))
				stm.Put(key, strconv.Itoa(number+1))
				return nil
			}, concurrency.WithAbortContext(ctx))
			return err
		})
	}
}

// countLocked is count with a lock instead of a transaction, so two concurrent holders would lose an increment.
func countLocked(ctx context.Context, client *clientv3.Client, session *concurrency.Session, key string) {
	mutex := concurrency.NewMutex(session, "/lock")
	for range rounds {
		repeat(ctx, func() error { return mutex.Lock(ctx) })
		var number int
		repeat(ctx, func() error {
			found, err := client.Get(ctx, key)
			if err == nil && len(found.Kvs) > 0 {
				number, err = strconv.Atoi(string(found.Kvs[0].Value))
			}
			return err
		})
		repeat(ctx, func() error {
			_, err := client.Put(ctx, key, strconv.Itoa(number+1))
			return err
		})
		repeat(ctx, func() error { return mutex.Unlock(ctx) })
	}
}

func inParallel(work func(number int)) {
	var wait sync.WaitGroup
	for number := range workers {
		wait.Go(func() { work(number) })
	}
	wait.Wait()
}

func check(ctx context.Context, client *clientv3.Client, key string, least int) {
	found, err := client.Get(ctx, key)
	must(err)
	number, err := strconv.Atoi(string(found.Kvs[0].Value))
	must(err)
	if number < least {
		log.Fatalf("%s is %d, and not at least %d", key, number, least)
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
	led := first.Observe(ctx)
	if leader := <-led; string(leader.Kvs[0].Value) != "first" {
		log.Fatalf("the leader is %s", leader.Kvs[0].Value)
	}

	round := func(number int) {
		count(ctx, client, "/counted")
		countLocked(ctx, client, sessions[number], "/locked")
	}
	inParallel(round)
	fmt.Println("kill")
	inParallel(round)
	// A request whose response was lost is retried, and may count twice.
	check(ctx, client, "/counted", 2*workers*rounds)
	check(ctx, client, "/locked", 2*workers*rounds)

	second := concurrency.NewElection(sessions[1], "/election")
	won := make(chan error, 1)
	go func() { won <- second.Campaign(ctx, "second") }()
	must(first.Proclaim(ctx, "still first"))
	repeat(ctx, func() error { return first.Resign(ctx) })
	must(<-won)
	for leader := range led {
		if string(leader.Kvs[0].Value) == "second" {
			break
		}
	}

	for next := 1; next <= 2*workers*rounds; {
		response := <-events
		must(response.Err())
		for _, event := range response.Events {
			if number, _ := strconv.Atoi(string(event.Kv.Value)); number != next {
				log.Fatalf("the watch has shown %d instead of %d", number, next)
			}
			next++
		}
	}
	for _, session := range sessions {
		must(session.Close())
	}
	fmt.Println("done")
}
