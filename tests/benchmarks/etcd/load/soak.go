// One round in the life of ../../soak.py: a fixed amount of work that leaves the live data as it was.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const (
	soakTimeout         = 30 * time.Second
	soakLeaseSeconds    = 30 * 24 * 3600
	visitorLeaseSeconds = 3
	visitorPrefix       = "/soak/visitors/" // as in ../../soak_clients.py
)

// soak runs writers, lease holders and short-lived clients side by side, and counts the requests that fail.
func soak() figures {
	var work struct{ Puts, Renewals, Visitors int }
	check(json.Unmarshal([]byte(os.Args[1]), &work))
	var failures atomic.Int64
	var workers sync.WaitGroup
	start := func(count int, step func(bounded context.Context, client, number int) error) {
		for client := range load.Clients {
			workers.Go(func() {
				for number := client; number < count; number += load.Clients {
					bounded, cancel := context.WithTimeout(ctx, soakTimeout)
					if err := step(bounded, client, number); err != nil {
						log.Print(err)
						failures.Add(1)
					}
					cancel()
				}
			})
		}
	}
	streams := openRenewalStreams()
	start(work.Puts, func(bounded context.Context, client, number int) error {
		_, err := instance(client).Put(bounded, key(number), value)
		return err
	})
	start(work.Renewals, func(_ context.Context, client, _ int) error {
		return renewOnce(streams[client], int64(client+1))
	})
	start(work.Visitors, visit)
	workers.Wait()
	return figures{"failures": float64(failures.Load())}
}

// openRenewalStreams opens a stream for each client, whose lease the first round grants.
func openRenewalStreams() (streams []pb.Lease_LeaseKeepAliveClient) {
	for client := range load.Clients {
		leases := pb.NewLeaseClient(instance(client).ActiveConnection())
		lease, err := instance(client).TimeToLive(ctx, clientv3.LeaseID(client+1))
		check(err)
		if lease.TTL < 0 {
			_, err = leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(client + 1), TTL: soakLeaseSeconds})
			check(err)
		}
		stream, err := leases.LeaseKeepAlive(ctx)
		check(err)
		streams = append(streams, stream)
	}
	return streams
}

func renewOnce(stream pb.Lease_LeaseKeepAliveClient, id int64) error {
	if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil {
		return err
	}
	response, err := stream.Recv()
	if err == nil && response.TTL <= 0 {
		log.Fatalf("lease %d is lost", id)
	}
	return err
}

// visit connects, watches, takes a lock of its own and leaves. Every second visitor abandons its lease and its lock.
// The first visitor also downloads a backup.
func visit(bounded context.Context, _, number int) error {
	endpoints := instance(0).Endpoints()
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{endpoints[number%len(endpoints)]}, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer client.Close()
	session, err := concurrency.NewSession(client,
		concurrency.WithTTL(visitorLeaseSeconds), concurrency.WithContext(bounded))
	if err != nil {
		return err
	}
	name := fmt.Sprint(visitorPrefix, session.Lease())
	responses := client.Watch(bounded, name, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-responses
	if err := concurrency.NewMutex(session, name).Lock(bounded); err != nil {
		return err
	}
	if response := <-responses; len(response.Events) == 0 {
		return errors.Join(fmt.Errorf("the watch of %s received no event", name), response.Err())
	}
	if number == 0 {
		return downloadBackup(bounded, client)
	}
	if number%2 == 0 {
		return nil
	}
	return session.Close()
}

func downloadBackup(bounded context.Context, client *clientv3.Client) error {
	backup, err := client.Snapshot(bounded)
	if err != nil {
		return err
	}
	defer backup.Close()
	_, err = io.Copy(io.Discard, backup)
	return err
}
