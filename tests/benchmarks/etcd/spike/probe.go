// A light load whose puts are recorded one by one, with their events.
package main

import (
	"context"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

type probePut struct {
	StartedAt   float64 `json:"started_at"`
	EndedAt     float64 `json:"ended_at"`
	HasFailed   bool    `json:"has_failed"`
	EventCount  int     `json:"event_count"`
	LastEventAt float64 `json:"last_event_at"`
}

type probe struct {
	sync.Mutex
	puts []probePut
	term atomic.Uint64
}

type report struct {
	Puts           []probePut `json:"puts"`
	LostLeaseCount int64      `json:"lost_lease_count"`
	Term           uint64     `json:"term"`
}

func (p *program) probeKey() string {
	return p.key() + "-probe"
}

func (p *program) sendProbe(l load) {
	ticker := time.NewTicker(seconds(1 / l.CallsPerS))
	for number := 0; ; number++ {
		p.probe.Lock()
		p.probe.puts = append(p.probe.puts, probePut{StartedAt: unixSeconds(time.Now())})
		p.probe.Unlock()
		go func() {
			ctx, cancel := l.newContext()
			defer cancel()
			err := p.put(ctx, number, p.probeKey(), strconv.Itoa(number))
			p.probe.Lock()
			defer p.probe.Unlock()
			p.probe.puts[number].EndedAt = unixSeconds(time.Now())
			p.probe.puts[number].HasFailed = err != nil
		}()
		<-ticker.C
	}
}

func (p *program) watchProbe() {
	for _, endpoint := range p.Endpoints {
		responses := p.connect([]string{endpoint}).Watch(context.Background(), p.probeKey(), clientv3.WithCreatedNotify())
		created := <-responses
		must(0, created.Err())
		go func() {
			for response := range responses {
				p.probe.Lock()
				for _, event := range response.Events {
					put := &p.probe.puts[must(strconv.Atoi(string(event.Kv.Value)))]
					put.EventCount++
					put.LastEventAt = unixSeconds(time.Now())
				}
				p.probe.Unlock()
			}
		}()
	}
}

func (p *program) report() report {
	p.probe.Lock()
	defer p.probe.Unlock()
	return report{append([]probePut{}, p.probe.puts...), p.lostLeaseCount.Load(), p.probe.term.Load()}
}
