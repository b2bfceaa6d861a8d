// One shard of `scripts/bench fleet`, through etcd's Go client. ../../fleet/clients.py describes its input and output.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	timeout             = 5 * time.Second
	reportInterval      = 50 * time.Millisecond
	membersPrefix       = "/fleet/members/"
	ipBindAddressNoPort = 24
)

var counts struct{ registered, watches, generations, completed, abandoned, errors, dials atomic.Int64 }

type member struct {
	number       int
	client       atomic.Pointer[clientv3.Client]
	isConfirming atomic.Bool
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func backOff(cause any) {
	if count := counts.errors.Add(1); count&(count-1) == 0 {
		log.Printf("error %d: %v", count, cause)
	}
	time.Sleep(time.Second/2 + rand.N(time.Second))
}

func retry[T any](attempt func(context.Context) (T, error)) T {
	for {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		result, err := attempt(ctx)
		cancel()
		if err == nil {
			return result
		}
		backOff(err)
	}
}

// deferPortChoice lets source addresses share ports. Otherwise a fleet would use up the machine's ephemeral ports.
func deferPortChoice(_, _ string, socket syscall.RawConn) error {
	return socket.Control(func(descriptor uintptr) {
		must(0, syscall.SetsockoptInt(int(descriptor), syscall.IPPROTO_IP, ipBindAddressNoPort, 1))
	})
}

func (m *member) dial(ctx context.Context, address string) (net.Conn, error) {
	counts.dials.Add(1)
	source := net.IPv4(127, byte(1+m.number>>16), byte(m.number>>8), byte(m.number))
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: source}, Control: deferPortChoice, KeepAlive: -1}
	return dialer.DialContext(ctx, "tcp", address)
}

func (m *member) list(prefix string) *clientv3.GetResponse {
	return retry(func(ctx context.Context) (*clientv3.GetResponse, error) {
		return m.client.Load().Get(ctx, prefix, clientv3.WithPrefix())
	})
}

func (m *member) watch(prefix string) {
	newest := 0
	observe := func(value []byte) {
		generation := max(newest, must(strconv.Atoi(string(value))))
		counts.generations.Add(int64(generation - newest))
		newest = generation
	}
	for {
		listing := m.list(prefix)
		for _, record := range listing.Kvs {
			observe(record.Value)
		}
		start := clientv3.WithRev(listing.Header.Revision + 1)
		responses := m.client.Load().Watch(context.Background(), prefix, clientv3.WithPrefix(), start)
		counts.watches.Add(1)
		for response := range responses {
			for _, event := range response.Events {
				observe(event.Kv.Value)
			}
		}
		counts.watches.Add(-1)
		backOff("a watch was closed")
	}
}

func (m *member) run(config clientv3.Config, ttlSeconds int64) {
	config.DialOptions = []grpc.DialOption{grpc.WithContextDialer(m.dial)}
	client := retry(func(context.Context) (*clientv3.Client, error) { return clientv3.New(config) })
	m.client.Store(client)
	go m.watch("/fleet/shared/")
	go m.watch(fmt.Sprintf("/fleet/private/%d/", m.number))
	register := func(ctx context.Context) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
		lease, err := client.Grant(ctx, ttlSeconds)
		if err != nil {
			return nil, err
		}
		key := membersPrefix + strconv.Itoa(m.number)
		if _, err = client.Put(ctx, key, strings.Repeat("1", 100), clientv3.WithLease(lease.ID)); err != nil {
			return nil, err
		}
		return client.KeepAlive(context.Background(), lease.ID)
	}
	for {
		renewals := retry(register)
		counts.registered.Add(1)
		for range renewals {
			if m.isConfirming.Swap(false) {
				counts.completed.Add(1)
			}
		}
		counts.registered.Add(-1)
		counts.abandoned.Add(1)
	}
}

func loadTLS(directory string) *tls.Config {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(directory + "/ca.pem")))
	certificate := must(tls.LoadX509KeyPair(directory+"/client.pem", directory+"/client-key.pem"))
	return &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{certificate}}
}

func report() {
	for range time.Tick(reportInterval) {
		fmt.Println(counts.registered.Load(), counts.watches.Load(), counts.generations.Load(),
			counts.completed.Load(), counts.abandoned.Load(), counts.errors.Load(), counts.dials.Load())
	}
}

func main() {
	config := clientv3.Config{Endpoints: strings.Split(os.Args[1], ","), DialTimeout: timeout, Logger: zap.NewNop()}
	ttlSeconds, first := must(strconv.ParseInt(os.Args[2], 10, 64)), must(strconv.Atoi(os.Args[3]))
	if os.Args[4] != "" {
		config.TLS = loadTLS(os.Args[4])
	}
	go report()
	var members []*member
	for {
		var command string
		if _, err := fmt.Scanln(&command); err != nil {
			return
		}
		switch command {
		case "add":
			m := &member{number: first + len(members)}
			members = append(members, m)
			go m.run(config, ttlSeconds)
		case "list":
			for _, m := range members {
				go func() {
					m.list(membersPrefix)
					counts.completed.Add(1)
				}()
			}
		case "confirm":
			for _, m := range members {
				m.isConfirming.Store(true)
			}
		default:
			log.Fatalf("unknown command %q", command)
		}
	}
}
