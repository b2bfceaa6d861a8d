package main

import (
	"context"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/mirror"
)

func receive(watch clientv3.WatchChan) clientv3.WatchResponse {
	response, isOpen := <-watch
	if !isOpen {
		log.Fatal("a watch has ended")
	}
	check(response.Err())
	return response
}

// establish creates `count` watches, and waits until the store has confirmed each.
func establish(watcher clientv3.Watcher, count int, key func(number int) string) []clientv3.WatchChan {
	watches := make([]clientv3.WatchChan, count)
	for number := range watches {
		watches[number] = watcher.Watch(ctx, key(number), clientv3.WithCreatedNotify())
	}
	for _, watch := range watches {
		expect("created", receive(watch).Created, true)
	}
	return watches
}

// timeWithWatcher times work with a new watcher. Closing the watcher is not timed.
func timeWithWatcher(work func(clientv3.Watcher)) time.Duration {
	watcher := clientv3.NewWatcher(client)
	defer watcher.Close()
	startedAt := time.Now()
	work(watcher)
	return time.Since(startedAt)
}

func watchNew(j job) result {
	return j.repeatPart(func() time.Duration {
		return timeWithWatcher(func(watcher clientv3.Watcher) { establish(watcher, j.Size, j.scratchKey) })
	})
}

func watchEvent(j job) result {
	key := j.scratchKey(0)
	value := j.value(j.ValueBytes, 0)
	watcher := clientv3.NewWatcher(client)
	defer watcher.Close()
	watches := establish(watcher, j.Size, func(int) string { return key })
	return j.repeat(func() {
		revision := must(client.Put(ctx, key, value)).Header.Revision
		for _, watch := range watches {
			expect("revision", receive(watch).Events[0].Kv.ModRevision, revision)
		}
	})
}

func watchBacklog(j job) result {
	catchUp := func(watcher clientv3.Watcher) {
		watch := watcher.Watch(ctx, j.Sample, clientv3.WithPrefix(), clientv3.WithRev(j.SampleRevision))
		eventCount := 0
		for eventCount < j.Size {
			eventCount += len(receive(watch).Events)
		}
		expect("events", eventCount, j.Size)
	}
	timeWithWatcher(catchUp)
	operationCount := 0
	return j.repeatPart(func() time.Duration {
		j.pause(operationCount)
		operationCount++
		return timeWithWatcher(catchUp)
	})
}

func mirrorPrefix(j job) result {
	return j.repeat(func() {
		mirrorCtx, cancel := context.WithCancel(ctx)
		defer cancel()
		syncer := mirror.NewSyncer(client, j.Sample, 0)
		values := map[string][]byte{}
		pages, failures := syncer.SyncBase(mirrorCtx)
		for page := range pages {
			for _, record := range page.Kvs {
				values[string(record.Key)] = record.Value
			}
		}
		check(<-failures)
		// This call returns when the watch is established.
		syncer.SyncUpdates(mirrorCtx)
		expect("keys", len(values), j.Size)
	})
}
