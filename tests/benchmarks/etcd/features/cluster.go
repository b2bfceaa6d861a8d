package main

import (
	"io"
	"time"
)

func members(j job) result {
	return j.repeatInParallel(j.Size, func(int) {
		expect("members", len(must(client.MemberList(ctx)).Members), len(client.Endpoints()))
	})
}

func status(j job) result {
	endpoint := client.Endpoints()[0]
	return j.repeatInParallel(j.Size, func(int) {
		expect("has a leader", must(client.Status(ctx, endpoint)).Leader != 0, true)
	})
}

func snapshot(j job) result {
	return j.repeatPart(func() time.Duration {
		// A store may reuse the snapshot of an unchanged state.
		must(client.Put(ctx, j.scratchKey(0), ""))
		startedAt := time.Now()
		stream := must(client.SnapshotWithVersion(ctx)).Snapshot
		defer stream.Close()
		byteCount := must(io.Copy(io.Discard, stream))
		expect("holds all values", byteCount > int64(j.DataKeys*j.ValueBytes), true)
		return time.Since(startedAt)
	})
}
