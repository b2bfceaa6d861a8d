package main

import (
	"errors"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	keysPerTransaction = 100
	writerCount        = 8
)

// chores are the untimed jobs with which the harness maintains a store. Each returns a revision.
var chores = map[string]func(job) int64{
	"load":      load,
	"overwrite": overwrite,
	"clear":     clearScratch,
	"compact":   compact,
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

func putData(j job, first, end, step int) {
	var puts []clientv3.Op
	for number := first; number < end; number += step {
		puts = append(puts, clientv3.OpPut(j.dataKey(number), j.value(j.ValueBytes, number)))
	}
	commitAll(puts)
}

// load adds `Size` data keys to the `DataKeys` that exist.
func load(j job) int64 {
	putData(j, j.DataKeys, j.DataKeys+j.Size, 1)
	return currentRevision()
}

// overwrite writes every tenth data key again, and returns the revision before that.
func overwrite(j job) int64 {
	revision := currentRevision()
	putData(j, 0, j.DataKeys, 10)
	return revision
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
