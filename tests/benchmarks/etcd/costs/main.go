// The client whose costs the release check counts, through etcd's Go client.
// tests/release_check/client_program.py describes the arguments, the input and the output.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const ttlSeconds = 6

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func watch(client *clientv3.Client, prefix string) {
	responses := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-responses
	go func() {
		for response := range responses {
			for range response.Events {
				fmt.Println("event")
			}
		}
		log.Fatal("the watch was closed")
	}()
}

func holdLease(client *clientv3.Client) {
	renewals := must(client.KeepAlive(ctx, must(client.Grant(ctx, ttlSeconds)).ID))
	go func() {
		for range renewals {
		}
		log.Fatal("the lease has expired")
	}()
}

func main() {
	config := clientv3.Config{Endpoints: strings.Split(os.Args[1], ","), Logger: zap.NewNop()}
	client, key, value := must(clientv3.New(config)), os.Args[2], strings.Repeat("v", 256)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); fmt.Println("done") {
		switch lines.Text() {
		case "put":
			must(client.Put(ctx, key, value))
		case "get":
			if len(must(client.Get(ctx, key)).Kvs) != 1 {
				log.Fatalf("%s is missing", key)
			}
		case "watch":
			watch(must(clientv3.New(config)), key+"/a/")
		case "idle":
			client = must(clientv3.New(config))
			holdLease(client)
			watch(client, key+"/a/")
			watch(client, key+"/b/")
		}
	}
}
