// One shard of `scripts/bench fleet`: the brokers of ../../python/fleet.py without their threads, Python and libzmq, so
// that ten thousand of them fit beside the nodes. ../../fleet/clients.py describes the input and the output.
// PYTHON names an interpreter with danube-raft, which reads the access key.
package main

import (
	"bytes"
	"crypto/ecdh"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	membersPrefix = "/fleet/members/"
	versionField  = 4
	z85Digits     = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
)

var counts struct{ registered, watches, generations, completed, abandoned, errors, dials atomic.Int64 }

type broker struct {
	number       int
	endpoints    []string
	isConfirming atomic.Bool
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// hasFailed counts an error, and backs off after it.
func hasFailed(err error) bool {
	if err != nil {
		if count := counts.errors.Add(1); count&(count-1) == 0 {
			log.Printf("error %d: %v", count, err)
		}
		time.Sleep(time.Second/2 + rand.N(time.Second))
	}
	return err != nil
}

func (b *broker) connect() *client {
	return newClient(net.IPv4(127, byte(1+b.number>>16), byte(b.number>>8), byte(b.number)), b.endpoints)
}

func (b *broker) stayRegistered(ttl time.Duration) {
	for c := b.connect(); ; {
		grant, err := c.call("lease_grant", 0, linearizable, ttl.Milliseconds())
		if err == nil {
			key := membersPrefix + strconv.Itoa(b.number)
			_, err = c.call("put", 0, linearizable, key, bytes.Repeat([]byte("1"), 100), false, grant[0])
		}
		if !hasFailed(err) {
			counts.registered.Add(1)
			b.renewUntilLost(c, grant[:1], ttl)
			counts.registered.Add(-1)
			counts.abandoned.Add(1)
		}
	}
}

func (b *broker) renewUntilLost(c *client, leases []any, ttl time.Duration) {
	waitMs := max(0, ttl.Milliseconds()-10_000) * 2 / 5
	for sentAt := time.Now(); ; {
		time.Sleep(time.Until(sentAt.Add(ttl / 3)))
		sentAt = time.Now()
		isConfirmation := b.isConfirming.Load()
		result, err := c.call("lease_keep_alive", waitMs, linearizable, leases)
		for hasFailed(err) {
			result, err = c.call("lease_keep_alive", waitMs, linearizable, leases)
		}
		if integer(result[0].([]any)[0]) == 0 {
			return
		}
		if isConfirmation {
			b.isConfirming.Store(false)
			counts.completed.Add(1)
		}
	}
}

func (b *broker) watch(prefix string) {
	c, newest, version := b.connect(), 0, int64(0)
	observe := func(record any) {
		version = integer(record.([]any)[versionField])
		generation := max(newest, must(strconv.Atoi(record.([]any)[1].(string))))
		counts.generations.Add(int64(generation - newest))
		newest = generation
	}
	for {
		records, revision, err := c.read(prefix)
		if err == nil {
			for _, record := range records {
				observe(record)
			}
			counts.watches.Add(1)
			err = c.watch(prefix, revision, func(record any) {
				previous := version
				if observe(record); version != previous+1 {
					log.Fatalf("the watch of %s delivered version %d after %d", prefix, version, previous)
				}
			})
			counts.watches.Add(-1)
		}
		hasFailed(err)
	}
}

func decodeKey(text string) []byte {
	var key []byte
	for group := range slices.Chunk([]byte(text), 5) {
		var word uint32
		for _, digit := range group {
			word = 85*word + uint32(strings.IndexByte(z85Digits, digit))
		}
		key = binary.BigEndian.AppendUint32(key, word)
	}
	return key
}

func loadKeys(path string) {
	var keys struct{ ZMQ_CURVE_SERVERKEY, ZMQ_CURVE_SECRETKEY string }
	show := exec.Command(os.Getenv("PYTHON"), "-m", "danube_raft_cli", "key", "show", path, "--zmq", "--output", "json")
	must(0, json.Unmarshal(must(show.Output()), &keys))
	serverKey = decodeKey(keys.ZMQ_CURVE_SERVERKEY)
	secretKey = must(ecdh.X25519().NewPrivateKey(decodeKey(keys.ZMQ_CURVE_SECRETKEY)))
	helloKey = deriveBoxKey(serverKey, transientKey)
}

func report() {
	for range time.Tick(50 * time.Millisecond) {
		fmt.Println(counts.registered.Load(), counts.watches.Load(), counts.generations.Load(),
			counts.completed.Load(), counts.abandoned.Load(), counts.errors.Load(), counts.dials.Load())
	}
}

func main() {
	ttl, first := must(time.ParseDuration(os.Args[2]+"s")), must(strconv.Atoi(os.Args[3]))
	loadKeys(os.Args[4])
	go report()
	var brokers []*broker
	for {
		var command string
		if _, err := fmt.Scanln(&command); err != nil {
			return
		}
		switch command {
		case "add":
			b := &broker{number: first + len(brokers), endpoints: strings.Split(os.Args[1], ",")}
			rand.Shuffle(len(b.endpoints), func(i, j int) { b.endpoints[i], b.endpoints[j] = b.endpoints[j], b.endpoints[i] })
			brokers = append(brokers, b)
			go b.stayRegistered(ttl)
			go b.watch("/fleet/shared/")
			go b.watch(fmt.Sprintf("/fleet/private/%d/", b.number))
		case "list":
			for _, b := range brokers {
				go func() {
					c := b.connect()
					for _, _, err := c.read(membersPrefix); hasFailed(err); _, _, err = c.read(membersPrefix) {
					}
					c.closeSockets("")
					counts.completed.Add(1)
				}()
			}
		case "confirm":
			for _, b := range brokers {
				b.isConfirming.Store(true)
			}
		default:
			log.Fatalf("unknown command %q", command)
		}
	}
}
