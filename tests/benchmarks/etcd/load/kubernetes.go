// The requests of a kube-apiserver and of lease holders, and the writes that run beside a node's background jobs.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	listPrefix       = "/listed/"
	pageKeys         = 500 // as in kube-apiserver
	renewalsInFlight = 250
	leaseTTLSeconds  = 3600
	preparers        = 100
	folderKeys       = 250 // as in ../../large_store.py
	writesPerTick    = 5
	writeTick        = 5 * time.Millisecond
	maxPendingWrites = 2000
)

// prepare calls step once for each number below load.Keys.
func prepare(step func(number int)) {
	var workers sync.WaitGroup
	for worker := range preparers {
		workers.Go(func() {
			for number := worker; number < load.Keys; number += preparers {
				step(number)
			}
		})
	}
	workers.Wait()
}

// update swaps values as kube-apiserver does. No two clients share a key if Clients divides Keys.
func update() figures {
	revisions := make([]int64, load.Keys)
	prepare(func(number int) {
		response, err := instance(0).Put(ctx, key(number), value)
		check(err)
		revisions[number] = response.Header.Revision
	})
	return watch(func(client, number int) {
		name, revision := key(number), &revisions[number%load.Keys]
		response, err := instance(client).Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(name), "=", *revision)).
			Then(clientv3.OpPut(name, value)).Else(clientv3.OpGet(name)).Commit()
		check(err)
		if !response.Succeeded {
			log.Fatalf("the swap of %s failed", name)
		}
		*revision = response.Header.Revision
		puts.Add(1)
	}, clientv3.WithPrevKV())
}

// list reads pages at one revision, as kube-apiserver does. An operation is one key.
func list() figures {
	name := func(number int) string { return fmt.Sprintf("%s%08d", listPrefix, number) }
	count := func() *clientv3.GetResponse {
		response, err := instance(0).Get(ctx, listPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		check(err)
		return response
	}
	if count().Count == 0 {
		prepare(func(number int) {
			_, err := instance(0).Put(ctx, name(number), value)
			check(err)
		})
	}
	revision := count().Header.Revision
	result := run(func(client, number int) {
		page, err := instance(client).Get(ctx, name(number%(load.Keys/pageKeys)*pageKeys), clientv3.WithRev(revision),
			clientv3.WithRange(clientv3.GetPrefixRangeEnd(listPrefix)), clientv3.WithLimit(pageKeys))
		check(err)
		if len(page.Kvs) != pageKeys {
			log.Fatalf("a page has %d keys", len(page.Kvs))
		}
	})
	result["ops_per_s"] *= pageKeys
	return result
}

// renew renews load.Keys leases in turn. Like the client's KeepAlive, it sends bursts on one stream, but it does not
// wait until a lease is due. It needs Clients to be 1. An operation is one renewal.
func renew() figures {
	leases := pb.NewLeaseClient(instance(0).ActiveConnection())
	first, err := instance(0).TimeToLive(ctx, 1)
	check(err)
	if first.TTL < 0 {
		prepare(func(number int) {
			_, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(number + 1), TTL: leaseTTLSeconds})
			check(err)
		})
	}
	stream, err := leases.LeaseKeepAlive(ctx)
	check(err)
	result := run(func(_, burst int) {
		for place := range renewalsInFlight {
			check(stream.Send(&pb.LeaseKeepAliveRequest{ID: int64((burst*renewalsInFlight+place)%load.Keys + 1)}))
		}
		for range renewalsInFlight {
			response, err := stream.Recv()
			check(err)
			if response.TTL <= 0 {
				log.Fatalf("lease %d is lost", response.ID)
			}
		}
	})
	result["ops_per_s"] *= renewalsInFlight
	return result
}

// overwrite puts scattered keys at a fixed rate until standard input closes. It responds to each line with the figures
// since the previous line. A put that is still pending counts with its age.
func overwrite() figures {
	var mutex sync.Mutex
	pending := map[int]time.Time{}
	period := figures{}
	write := func(number int) {
		place := number * 2654435761 % load.Keys
		_, err := instance(0).Put(ctx, fmt.Sprintf("%s%06d/%03d", prefix, place/folderKeys, place%folderKeys), value)
		mutex.Lock()
		defer mutex.Unlock()
		period["max_ms"] = max(period["max_ms"], time.Since(pending[number]).Seconds()*1e3)
		delete(pending, number)
		if err == nil {
			period["writes"]++
		} else {
			period["failures"]++
		}
	}
	go func() {
		number := int(time.Now().UnixMicro()) % load.Keys
		for range time.Tick(writeTick) {
			mutex.Lock()
			for range min(writesPerTick, maxPendingWrites-len(pending)) {
				number++
				pending[number] = time.Now()
				go write(number)
			}
			mutex.Unlock()
		}
	}()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		mutex.Lock()
		for _, sentAt := range pending {
			period["max_ms"] = max(period["max_ms"], time.Since(sentAt).Seconds()*1e3)
		}
		check(json.NewEncoder(os.Stdout).Encode(period))
		clear(period)
		mutex.Unlock()
	}
	return nil
}
