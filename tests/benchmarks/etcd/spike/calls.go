// The kinds of call.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strconv"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// HTTP/1.1 needs a connection for each call in flight, and a host has only so many ports.
const maxGatewayConnectionsPerNode = 1000

var mix = []string{"put", "txn", "get"}

func (p *program) call(ctx context.Context, kind string, number int, value string) error {
	client := p.clients[number%len(p.clients)]
	if kind == "mix" {
		kind = mix[number/len(p.clients)%len(mix)]
	}
	switch kind {
	case "put":
		return p.put(ctx, number, p.key(), value)
	case "txn":
		return p.update(ctx, client, value)
	case "get":
		_, err := client.Get(ctx, p.key())
		return err
	}
	panic("unknown kind of call: " + kind)
}

func (p *program) put(ctx context.Context, number int, key, value string) error {
	if p.gateway != nil {
		return p.gateway.put(ctx, number, key, value)
	}
	response, err := p.clients[number%len(p.clients)].Put(ctx, key, value)
	if err == nil {
		p.probe.term.Store(response.Header.RaftTerm)
	}
	return err
}

type object struct {
	key         string
	modRevision int64
}

// objects gives each transaction in flight a key of its own, so a comparison fails only after an uncertain outcome.
type objects struct {
	sync.Mutex
	idle  []object
	count int
}

func (o *objects) take(prefix string) object {
	o.Lock()
	defer o.Unlock()
	if len(o.idle) == 0 {
		o.count++
		return object{key: prefix + "/" + strconv.Itoa(o.count)}
	}
	last := o.idle[len(o.idle)-1]
	o.idle = o.idle[:len(o.idle)-1]
	return last
}

func (o *objects) release(each object) {
	o.Lock()
	defer o.Unlock()
	o.idle = append(o.idle, each)
}

// update is the transaction with which Kubernetes writes an object.
func (p *program) update(ctx context.Context, client *clientv3.Client, value string) error {
	target := p.objects.take(p.key())
	response, err := client.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(target.key), "=", target.modRevision)).
		Then(clientv3.OpPut(target.key, value)).
		Else(clientv3.OpGet(target.key)).
		Commit()
	if err == nil && response.Succeeded {
		target.modRevision = response.Header.Revision
	} else if err == nil {
		target.modRevision = response.Responses[0].GetResponseRange().Kvs[0].ModRevision
	}
	p.objects.release(target)
	return err
}

type gateway struct {
	endpoints []string
	client    http.Client
}

func newGateway(endpoints []string) *gateway {
	transport := &http.Transport{
		MaxConnsPerHost:     maxGatewayConnectionsPerNode,
		MaxIdleConnsPerHost: maxGatewayConnectionsPerNode,
	}
	return &gateway{endpoints, http.Client{Transport: transport}}
}

func (g *gateway) put(ctx context.Context, number int, key, value string) error {
	url := g.endpoints[number%len(g.endpoints)] + "/v3/kv/put"
	body := must(json.Marshal(map[string][]byte{"key": []byte(key), "value": []byte(value)}))
	response, err := g.client.Do(must(http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		return errors.New(string(text))
	}
	return err
}
