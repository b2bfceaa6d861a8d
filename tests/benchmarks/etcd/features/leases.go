package main

import (
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const leaseSeconds = 60

func lease(j job) result {
	measured := j.repeat(func() {
		id := must(client.Grant(ctx, leaseSeconds)).ID
		must(client.Txn(ctx).Then(scratchPuts(j, clientv3.WithLease(id))...).Commit())
		must(client.Revoke(ctx, id))
	})
	expect("remaining keys", must(client.Get(ctx, j.Scratch, clientv3.WithPrefix())).Count, 0)
	return measured
}

func renew(j job) result {
	ids := make([]clientv3.LeaseID, j.Size)
	inParallel(j.Size, func(worker int) { ids[worker] = must(client.Grant(ctx, leaseSeconds)).ID })
	defer inParallel(j.Size, func(worker int) { must(client.Revoke(ctx, ids[worker])) })
	return j.repeatInParallel(j.Size, func(worker int) {
		expect("TTL", must(client.KeepAliveOnce(ctx, ids[worker])).TTL, leaseSeconds)
	})
}

// contend times `Size` contenders, each with its own session.
func contend(j job, takeTurn func(*concurrency.Session)) result {
	sessions := make([]*concurrency.Session, j.Size)
	inParallel(j.Size, func(worker int) { sessions[worker] = must(concurrency.NewSession(client)) })
	defer inParallel(j.Size, func(worker int) { check(sessions[worker].Close()) })
	return j.repeatInParallel(j.Size, func(worker int) { takeTurn(sessions[worker]) })
}

func lock(j job) result {
	return contend(j, func(session *concurrency.Session) {
		mutex := concurrency.NewMutex(session, j.Scratch+"lock")
		check(mutex.Lock(ctx))
		check(mutex.Unlock(ctx))
	})
}

func elect(j job) result {
	return contend(j, func(session *concurrency.Session) {
		election := concurrency.NewElection(session, j.Scratch+"election")
		check(election.Campaign(ctx, "candidate"))
		check(election.Resign(ctx))
	})
}
