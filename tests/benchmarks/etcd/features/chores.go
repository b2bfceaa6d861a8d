package main

import (
	"encoding/json"
	"errors"
	"os"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	keysPerTransaction = 100
	writerCount        = 8
)

// chores are the jobs with which the harness maintains a store. Each returns a revision.
var chores = map[string]func(job) int64{
	"load":         load,
	"overwrite":    overwrite,
	"clear":        clearScratch,
	"compact":      compact,
	"fill-sample":  fillSample,
	"clear-sample": clearSample,
	"import":       importFile,
}

func currentRevision() int64 {
	return must(client.Get(ctx, "/")).Header.Revision
}

func commitAll(puts []clientv3.Op) {
	batches := slices.Collect(slices.Chunk(puts, keysPerTransaction))
	inParallel(writerCount, func(writer int) {
		for index := writer; index < len(batches); index += writerCount {
			must(client.Txn(ctx).Then(batches[index]...).Commit())
		}
	})
}

// scratchPuts returns the puts of the first `Size` scratch keys.
func scratchPuts(j job, options ...clientv3.OpOption) []clientv3.Op {
	value := j.value(j.ValueBytes, 0)
	puts := make([]clientv3.Op, j.Size)
	for number := range puts {
		puts[number] = clientv3.OpPut(j.scratchKey(number), value, options...)
	}
	return puts
}

// putKeys writes every `step`th key from `first` up to `end`.
func putKeys(first, end, step int, key, value func(number int) string) {
	var puts []clientv3.Op
	for number := first; number < end; number += step {
		puts = append(puts, clientv3.OpPut(key(number), value(number)))
	}
	commitAll(puts)
}

// load adds `Size` data keys to the `DataKeys` that exist.
func load(j job) int64 {
	putKeys(j.DataKeys, j.DataKeys+j.Size, 1, j.dataKey, j.ordinaryValue)
	return currentRevision()
}

// fillSample writes `Size` sample keys, and returns the first revision that has any of them.
func fillSample(j job) int64 {
	revision := currentRevision()
	putKeys(0, j.Size, 1, j.sampleKey, j.ordinaryValue)
	return revision + 1
}

// overwrite changes every tenth key of the data and of the sample, and returns the revision before that.
func overwrite(j job) int64 {
	revision := currentRevision()
	newValue := func(number int) string { return j.value(j.ValueBytes, number+int(revision)) }
	putKeys(0, j.DataKeys, 10, j.dataKey, newValue)
	putKeys(0, j.Size, 10, j.sampleKey, func(int) string { return `""` })
	return revision
}

// importFile puts the keys of a file in etcdctl's JSON format. etcdctl has no such command.
func importFile(j job) int64 {
	var file struct{ Kvs []struct{ Key, Value []byte } }
	check(json.Unmarshal(must(os.ReadFile(j.File)), &file))
	key := func(number int) string { return string(file.Kvs[number].Key) }
	value := func(number int) string { return string(file.Kvs[number].Value) }
	putKeys(0, len(file.Kvs), 1, key, value)
	return currentRevision()
}

func clearSample(j job) int64 {
	return must(client.Delete(ctx, j.Sample, clientv3.WithPrefix())).Header.Revision
}

func clearScratch(j job) int64 {
	return must(client.Delete(ctx, j.Scratch, clientv3.WithPrefix())).Header.Revision
}

func compact(job) int64 {
	revision := currentRevision()
	_, err := client.Compact(ctx, revision, clientv3.WithCompactPhysical())
	// danube-raft also compacts by itself.
	if !errors.Is(err, rpctypes.ErrCompacted) {
		check(err)
	}
	return revision
}
