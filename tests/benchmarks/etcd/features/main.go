// The driver of `scripts/bench features` for etcd's Go client, on either store.
// ../../features/drivers.py describes the protocol, and ../../features/cases.py the features.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"maps"
	"os"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// The harness ends a driver that hangs, so no call needs a deadline.
var ctx = context.Background()

var client *clientv3.Client

var features = map[string]func(job) result{
	"get":              func(j job) result { return get(j) },
	"get-serializable": func(j job) result { return get(j, clientv3.WithSerializable()) },
	"put":              put,
	"put-value":        putValue,
	"get-value":        getValue,
	"list":             func(j job) result { return list(j, j.ValueBytes) },
	"list-keys":        func(j job) result { return list(j, 0, clientv3.WithKeysOnly()) },
	"list-old":         listOld,
	"count":            count,
	"list-limit":       listLimit,
	"pages":            pages,
	"txn-gets":         txnGets,
	"txn-puts":         txnPuts,
	"update":           update,
	"delete-prefix":    deletePrefix,
	"lease":            lease,
	"renew":            renew,
	"lock":             lock,
	"elect":            elect,
	"watch-new":        watchNew,
	"watch-event":      watchEvent,
	"watch-backlog":    watchBacklog,
	"mirror":           mirrorPrefix,
	"members":          members,
	"status":           status,
	"snapshot":         snapshot,
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expect[T comparable](name string, actual, expected T) {
	if actual != expected {
		log.Fatalf("%s: got %v, expected %v", name, actual, expected)
	}
}

func run(j job) any {
	if chore, isChore := chores[j.Feature]; isChore {
		return map[string]int64{"revision": chore(j)}
	}
	return features[j.Feature](j)
}

func main() {
	endpoints := strings.Split(os.Args[2], ",")
	client = must(clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}))
	input := json.NewDecoder(os.Stdin)
	output := json.NewEncoder(os.Stdout)
	check(output.Encode(slices.Sorted(maps.Keys(features))))
	for {
		var j job
		err := input.Decode(&j)
		if errors.Is(err, io.EOF) {
			return
		}
		check(err)
		check(output.Encode(run(j)))
	}
}
