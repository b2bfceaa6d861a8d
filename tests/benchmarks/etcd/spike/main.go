// The load of `scripts/bench spike` and `scripts/bench bursts`, through etcd's Go client or the JSON gateway.
// ../../sick_node/etcd_load.py describes the argument, the commands and their responses.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"log"
	"os"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	ttlSeconds = 10
	password   = "password"
	prefix     = "/spike/"
	// Collections are expensive, because they scan the stack of every waiting call.
	gcPercent        = 400
	memoryLimitBytes = 4 << 30
)

type options struct {
	Endpoints   []string `json:"endpoints"`
	ClientCount int      `json:"client_count"`
	Name        string   `json:"name"`
	CAFile      string   `json:"ca_file"`
	HasToken    bool     `json:"has_token"`
	UsesGateway bool     `json:"uses_gateway"`
}

type command struct {
	Verb  string   `json:"verb"`
	Users []string `json:"users"`
	load
}

type program struct {
	options
	clients        []*clientv3.Client
	gateway        *gateway
	objects        objects
	probe          probe
	lostLeaseCount atomic.Int64
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func unixSeconds(moment time.Time) float64 {
	return float64(moment.UnixMicro()) / 1e6
}

func (p *program) connect(endpoints []string) *clientv3.Client {
	config := clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}
	if p.CAFile != "" {
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		config.TLS.RootCAs.AppendCertsFromPEM(must(os.ReadFile(p.CAFile)))
	}
	if p.HasToken {
		config.Username, config.Password = p.Name, password
	}
	return must(clientv3.New(config))
}

func (p *program) connectClients() {
	p.clients = make([]*clientv3.Client, p.ClientCount)
	var connections sync.WaitGroup
	for number := range p.clients {
		first := number % len(p.Endpoints)
		connections.Go(func() {
			p.clients[number] = p.connect(slices.Concat(p.Endpoints[first:], p.Endpoints[:first]))
			must(p.clients[number].Get(context.Background(), p.key()))
		})
	}
	connections.Wait()
	if p.UsesGateway {
		p.gateway = newGateway(p.Endpoints)
	}
}

func (p *program) key() string {
	return prefix + p.Name
}

func (p *program) enableAuth(users []string) {
	client, ctx := p.clients[0], context.Background()
	for _, user := range append(users, "root") {
		must(client.UserAdd(ctx, user, password))
		must(client.RoleAdd(ctx, user))
		must(client.UserGrantRole(ctx, user, user))
	}
	for _, user := range users {
		end := clientv3.GetPrefixRangeEnd(prefix)
		must(client.RoleGrantPermission(ctx, user, prefix, end, clientv3.PermissionType(clientv3.PermReadWrite)))
	}
	must(client.AuthEnable(ctx))
}

func (p *program) holdLeases() {
	var grants sync.WaitGroup
	for _, client := range p.clients {
		grants.Go(func() {
			lease := must(client.Grant(client.Ctx(), ttlSeconds))
			renewals := must(client.KeepAlive(client.Ctx(), lease.ID))
			<-renewals
			go func() {
				for range renewals {
				}
				p.lostLeaseCount.Add(1)
			}()
		})
	}
	grants.Wait()
}

func (p *program) execute(c command) any {
	switch c.Verb {
	case "enable_auth":
		p.enableAuth(c.Users)
	case "hold_leases":
		p.holdLeases()
	case "watch":
		p.watchProbe()
	case "probe":
		go p.sendProbe(c.load)
	case "run":
		return p.run(c.load)
	case "report":
		return p.report()
	default:
		log.Fatalf("unknown verb %q", c.Verb)
	}
	return struct{}{}
}

func main() {
	debug.SetGCPercent(gcPercent)
	debug.SetMemoryLimit(memoryLimitBytes)
	var p program
	must(0, json.Unmarshal([]byte(os.Args[1]), &p.options))
	p.connectClients()
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	must(0, output.Encode(struct{}{}))
	for input.More() {
		var c command
		must(0, input.Decode(&c))
		must(0, output.Encode(p.execute(c)))
	}
}
