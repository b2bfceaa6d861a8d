package main

import (
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const pageKeys = 500

func expectRecords(records []*mvccpb.KeyValue, count, valueBytes int) {
	expect("records", len(records), count)
	expect("value bytes", len(records[count-1].Value), valueBytes)
}

func get(j job, options ...clientv3.OpOption) result {
	randoms := make([]*rand.Rand, j.Size)
	for worker := range randoms {
		randoms[worker] = j.random(worker)
	}
	return j.repeatInParallel(j.Size, func(worker int) {
		key := j.dataKey(randoms[worker].IntN(j.DataKeys))
		expectRecords(must(client.Get(ctx, key, options...)).Kvs, 1, j.ValueBytes)
	})
}

func put(j job) result {
	value := j.value(j.ValueBytes, 0)
	return j.repeatInParallel(j.Size, func(worker int) {
		must(client.Put(ctx, j.scratchKey(worker), value))
	})
}

func putValue(j job) result {
	value := j.value(j.Size, 0)
	return j.repeat(func() { must(client.Put(ctx, j.scratchKey(0), value)) })
}

func getValue(j job) result {
	key := j.scratchKey(0)
	must(client.Put(ctx, key, j.value(j.Size, 0)))
	return j.repeat(func() { expectRecords(must(client.Get(ctx, key)).Kvs, 1, j.Size) })
}

// getFirstKeys reads the range of the first `Size` data keys.
func getFirstKeys(j job, options ...clientv3.OpOption) *clientv3.GetResponse {
	options = append(options, clientv3.WithRange(j.dataKey(j.Size)))
	return must(client.Get(ctx, j.dataKey(0), options...))
}

func list(j job, valueBytes int, options ...clientv3.OpOption) result {
	return j.repeat(func() { expectRecords(getFirstKeys(j, options...).Kvs, j.Size, valueBytes) })
}

func listOld(j job) result {
	return j.repeat(func() {
		records := getFirstKeys(j, clientv3.WithRev(j.DataRevision)).Kvs
		expectRecords(records, j.Size, j.ValueBytes)
		expect("the first record is old", records[0].ModRevision <= j.DataRevision, true)
	})
}

func count(j job) result {
	return j.repeat(func() { expect("count", getFirstKeys(j, clientv3.WithCountOnly()).Count, int64(j.Size)) })
}

func listLimit(j job) result {
	return j.repeat(func() {
		response := must(client.Get(ctx, j.Data, clientv3.WithPrefix(), clientv3.WithLimit(int64(j.Size))))
		expectRecords(response.Kvs, j.Size, j.ValueBytes)
	})
}

// pages reads all pages at the revision of the first, as Kubernetes does.
func pages(j job) result {
	end := clientv3.WithRange(j.dataKey(j.Size))
	limit := clientv3.WithLimit(pageKeys)
	return j.repeat(func() {
		page := must(client.Get(ctx, j.dataKey(0), end, limit))
		revision := clientv3.WithRev(page.Header.Revision)
		keyCount := len(page.Kvs)
		for page.More {
			lastKey := string(page.Kvs[len(page.Kvs)-1].Key)
			page = must(client.Get(ctx, lastKey+"\x00", end, limit, revision))
			keyCount += len(page.Kvs)
		}
		expect("keys", keyCount, j.Size)
	})
}

func txnGets(j job) result {
	random := j.random(0)
	gets := make([]clientv3.Op, j.Size)
	for step := range gets {
		gets[step] = clientv3.OpGet(j.dataKey(random.IntN(j.DataKeys)))
	}
	return j.repeat(func() {
		responses := must(client.Txn(ctx).Then(gets...).Commit()).Responses
		expect("responses", len(responses), j.Size)
		expectRecords(responses[j.Size-1].GetResponseRange().Kvs, 1, j.ValueBytes)
	})
}

func txnPuts(j job) result {
	puts := scratchPuts(j)
	return j.repeat(func() {
		expect("responses", len(must(client.Txn(ctx).Then(puts...).Commit()).Responses), j.Size)
	})
}

func update(j job) result {
	key := j.scratchKey(0)
	must(client.Put(ctx, key, j.value(j.Size, 0)))
	return j.repeat(func() {
		record := must(client.Get(ctx, key)).Kvs[0]
		rotated := string(record.Value[1:]) + string(record.Value[:1])
		isUnchanged := clientv3.Compare(clientv3.ModRevision(key), "=", record.ModRevision)
		response := must(client.Txn(ctx).If(isUnchanged).Then(clientv3.OpPut(key, rotated)).Commit())
		expect("succeeded", response.Succeeded, true)
	})
}

func deletePrefix(j job) result {
	puts := scratchPuts(j)
	return j.repeatPart(func() time.Duration {
		commitAll(puts)
		startedAt := time.Now()
		response := must(client.Delete(ctx, j.Scratch, clientv3.WithPrefix()))
		expect("deleted keys", response.Deleted, int64(j.Size))
		return time.Since(startedAt)
	})
}
