package main

// A port of examples/req_client.py for small requests. test_req_fleet.py checks that both send the same.

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"time"

	"github.com/vmihailenco/msgpack/v5"
)

const (
	attemptMs, responseMs, pollMs, shortPollMs, retryTime   = 1_000, 25, 30_000, 2_000, 30 * time.Second
	noLeader, overloaded, timeout, uncertain, silent, fatal = 12, 13, 14, 100, 149, 150
	invalidArgument                                         = 2
)

type client struct {
	source               net.IP
	endpoints            []string
	socket               *socket
	id, serial, spreadMs int64
	seen                 []int64
	isNodeOld            bool
}

type statusError int64

func (status statusError) Error() string { return fmt.Sprint("status ", int64(status)) }

func newClient(source net.IP, endpoints []string) *client {
	c := &client{source: source, endpoints: endpoints, id: 1 + rand.Int64N(1<<53)}
	c.socket = connect(source, endpoints[0])
	return c
}

func (c *client) reconnect() {
	c.socket.close()
	c.socket, c.isNodeOld = connect(c.source, c.endpoints[0]), false
}

// integer accepts both types that the decoder chooses by size.
func integer(value any) int64 {
	if unsigned, isUnsigned := value.(uint64); isUnsigned {
		return int64(unsigned)
	}
	return value.(int64)
}

func (c *client) call(op string, waitMs int64, consistency any, arguments ...any) ([]any, error) {
	c.serial++
	limitMs, backoffMs, seen, mayBeApplied := int64(attemptMs), int64(10), c.seen, false
	spreadMs, firstEndpoint := int64(0), c.endpoints[0]
	if op == "watch_poll" {
		spreadMs = c.spreadMs
	}
	for deadline := time.Now().Add(retryTime + time.Duration(3*spreadMs)*time.Millisecond); ; {
		timeoutMs := (11*(waitMs+spreadMs)+5)/10 + min(limitMs, attemptMs+time.Until(deadline).Milliseconds())
		header := []any{1, op, c.serial, timeoutMs - responseMs, consistency, seen, c.id, c.serial, c.serial}
		status, result := c.attempt(append(header, arguments...), time.Duration(timeoutMs)*time.Millisecond)
		if status == 0 {
			return result, nil
		}
		if mayBeApplied = mayBeApplied || status >= uncertain; !mayBeApplied {
			seen = c.seen
		}
		canRetry := slices.Contains([]int64{noLeader, overloaded, timeout, uncertain, silent}, status) || status >= fatal
		if canRetry {
			pauseMs := backoffMs
			if c.endpoints[0] == firstEndpoint {
				pauseMs = max(pauseMs, spreadMs)
			}
			time.Sleep(rand.N(time.Duration(pauseMs) * time.Millisecond))
			if backoffMs = min(2*backoffMs, 750); status == silent {
				limitMs *= 3
			} else {
				limitMs = attemptMs + responseMs
			}
			c.endpoints = slices.Concat(c.endpoints[1:], c.endpoints[:1])
			c.reconnect()
		}
		if !canRetry || time.Now().After(deadline) {
			return nil, fmt.Errorf("%s: %w %v", op, statusError(status), result)
		}
	}
}

func (c *client) attempt(request []any, limit time.Duration) (int64, []any) {
	select {
	case <-c.socket.ended:
		c.reconnect()
	default:
	}
	var body bytes.Buffer
	encoder := msgpack.NewEncoder(&body)
	encoder.UseCompactInts(true)
	must(0, encoder.Encode(request))
	c.socket.requests <- body.Bytes()
	select {
	case <-c.socket.ended:
		return uncertain, nil
	case <-time.After(limit):
		return silent, nil
	case response := <-c.socket.responses:
		return c.decode(response)
	}
}

func (c *client) decode(response []byte) (int64, []any) {
	decoder := msgpack.NewDecoder(bytes.NewReader(response))
	decoder.UseLooseInterfaceDecoding(true)
	fields := must(decoder.DecodeSlice())
	status, revision := integer(fields[2]), integer(fields[6])
	if (status == 0 || status == timeout) && (c.seen == nil || revision > c.seen[1]) {
		c.seen = []int64{integer(fields[3]), revision}
	}
	return status, fields[7:]
}

// read returns the records under a prefix, and their revision.
func (c *client) read(prefix string) (records []any, revision any, err error) {
	for arguments := []any{prefix}; ; {
		result, err := c.call("range", 0, nil, arguments...)
		if err != nil {
			return nil, nil, err
		}
		if records = append(records, result[0].([]any)...); result[1] == nil {
			return records, result[2], nil
		}
		arguments = []any{prefix, nil, []byte(result[1].(string))}
	}
}

// watch passes the record of each event to observe.
func (c *client) watch(prefix string, revision any, observe func(record any)) error {
	for {
		result, err := c.poll(prefix, revision)
		if err != nil {
			return err
		}
		revision = result[1]
		for _, event := range result[0].([]any) {
			observe(event.([]any)[1])
		}
	}
}

func (c *client) poll(prefix string, revision any) ([]any, error) {
	if !c.isNodeOld {
		waitMs := int64(pollMs)
		if c.spreadMs == 0 {
			waitMs = 0
		}
		result, err := c.call("watch_poll", waitMs, nil, prefix, revision, waitMs, false, false, true, true, false, true)
		if err == nil {
			c.spreadMs = integer(result[3])
			return result, nil
		}
		c.isNodeOld = errors.Is(err, statusError(invalidArgument))
	}
	result, err := c.call("watch_poll", shortPollMs, nil, prefix, revision, shortPollMs)
	if err == nil && len(result[0].([]any)) == 0 {
		_, err = c.call("range", 0, "linearizable", prefix, 1)
	}
	return result, err
}
