package main

// A port of examples/req_client.py for small requests. test_req_fleet.py checks that both send the same.

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"time"

	"github.com/vmihailenco/msgpack/v5"
)

const (
	attemptMs         = 1_000
	uploadBytesPerMs  = 50
	responseMs        = 25
	pollMs            = 2_000
	maxPollMs         = 30_000
	maxSmallReadMs    = 12_000
	searchMs          = 14_000
	maxSlowAttemptMs  = 10_000
	maxShortAttemptMs = 5_000
	probeMs           = 1_000
	transferMs        = 300_000
	firstCheckMs      = 50
	checkIntervalMs   = 1_000
	retryTime         = 30 * time.Second
	linearizable      = "linearizable"
)

// The statuses.
const (
	noLeader     = 12
	overloaded   = 13
	timeout      = 14
	uncertain    = 100
	disconnected = 148
	silent       = 149
	fatal        = 150
)

type client struct {
	source               net.IP
	endpoints            []string
	idleSockets          map[string]*socket
	id, serial, spreadMs int64
	seen                 []int64
}

type statusError int64

func (status statusError) Error() string { return fmt.Sprint("status ", int64(status)) }

func newClient(source net.IP, endpoints []string) *client {
	sockets := map[string]*socket{endpoints[0]: connect(source, endpoints[0])}
	return &client{source: source, endpoints: endpoints, idleSockets: sockets, id: 1 + rand.Int64N(1<<53)}
}

// closeSockets closes the idle sockets of all endpoints but one.
func (c *client) closeSockets(keptEndpoint string) {
	for endpoint, s := range c.idleSockets {
		if endpoint != keptEndpoint {
			s.close()
			delete(c.idleSockets, endpoint)
		}
	}
}

// integer accepts both types that the decoder chooses by size.
func integer(value any) int64 {
	if unsigned, isUnsigned := value.(uint64); isUnsigned {
		return int64(unsigned)
	}
	return value.(int64)
}

func (c *client) call(op string, waitMs int64, consistency string, arguments ...any) ([]any, error) {
	c.serial++
	spreadMs := int64(0)
	deadline := time.Now().Add(retryTime)
	if op == "watch_poll" {
		spreadMs = c.spreadMs
		deadline = deadline.Add(retryTime + milliseconds(3*spreadMs))
	}

	firstLimitMs := int64(attemptMs + len(encode(arguments))/uploadBytesPerMs)
	limitMs := firstLimitMs
	backoffMs := int64(10)
	seen := c.seen
	mayBeApplied := false
	silentEndpoints := map[string]bool{}
	slowEndpoints := map[string]bool{}
	slowLimitMs := int64(0)
	isRepeated := false
	extraMs := int64(responseMs)
	for failureCount := 0; ; failureCount++ {
		currentLimitMs := limitMs
		if slowEndpoints[c.endpoints[0]] {
			currentLimitMs = max(limitMs, slowLimitMs)
		}
		currentLimitMs = min(currentLimitMs, attemptMs+time.Until(deadline).Milliseconds())
		timeoutMs := 11*(waitMs+spreadMs)/10 + currentLimitMs
		header := []any{1, op, c.serial, timeoutMs, consistency, seen, c.id, c.serial, c.serial}
		status, result := c.attempt(append(header, arguments...), timeoutMs+extraMs)
		if status == 0 {
			c.closeSockets(c.endpoints[0])
			return result, nil
		}
		if mayBeApplied = mayBeApplied || status >= uncertain; !mayBeApplied {
			seen = c.seen
		}

		retryable := []int64{noLeader, overloaded, timeout, uncertain, disconnected, silent}
		canRetry := slices.Contains(retryable, status) || status >= fatal
		if canRetry {
			pauseMs := backoffMs
			if failureCount%len(c.endpoints) == 0 {
				pauseMs = max(pauseMs, spreadMs)
			}
			time.Sleep(rand.N(milliseconds(pauseMs)))
			backoffMs = min(2*backoffMs, 750)
			if status == silent {
				isRepeated = isRepeated || silentEndpoints[c.endpoints[0]]
				silentEndpoints[c.endpoints[0]] = true
				limitMs *= 3
			} else {
				limitMs = firstLimitMs
			}
			isSlow := status == timeout || status == uncertain
			slowEndpoints[c.endpoints[0]] = isSlow
			if isSlow {
				slowLimitMs = max(slowLimitMs, min(3*currentLimitMs, maxSlowAttemptMs))
			}
			c.moveToNext()

			extraMs = responseMs
			isSmall := op == "lease_grant" || op == "lease_keep_alive"
			isLastChance := 11*(waitMs+spreadMs)/10+limitMs+searchMs > time.Until(deadline).Milliseconds()
			hasGrowthFailed := status == silent && (isRepeated || isLastChance)
			if !isSmall && hasGrowthFailed && c.moveToHealthyNode(deadline, limitMs/3, spreadMs) {
				extraMs = transferMs
			}
		}
		if !canRetry || time.Now().After(deadline) {
			return nil, fmt.Errorf("%s: %w %v", op, statusError(status), result)
		}
	}
}

func (c *client) moveToNext() {
	c.endpoints = slices.Concat(c.endpoints[1:], c.endpoints[:1])
}

func (c *client) moveToHealthyNode(deadline time.Time, limitMs, spreadMs int64) bool {
	header := []any{1, "range", c.serial, attemptMs, linearizable, nil, nil, nil, nil}
	smallRead := append(header, "", nil, nil, nil, false, false, false, "", "")
	for range c.endpoints {
		remainingMs := time.Until(deadline).Milliseconds()
		if remainingMs < 0 {
			break
		}
		if status, _ := c.attempt(smallRead, spreadMs+min(limitMs, maxSmallReadMs, remainingMs)+responseMs); status == 0 {
			return true
		}
		c.moveToNext()
	}
	return false
}

func milliseconds(count int64) time.Duration { return time.Duration(count) * time.Millisecond }

func encode(fields []any) []byte {
	var body bytes.Buffer
	encoder := msgpack.NewEncoder(&body)
	encoder.UseCompactInts(true)
	must(0, encoder.Encode(fields))
	return body.Bytes()
}

func (c *client) takeSocket(endpoint string) *socket {
	if s := c.idleSockets[endpoint]; s != nil {
		delete(c.idleSockets, endpoint)
		if !s.hasEnded() {
			return s
		}
		s.close()
	}
	return connect(c.source, endpoint)
}

func (c *client) attempt(request []any, timeoutMs int64) (int64, []any) {
	s := c.takeSocket(c.endpoints[0])
	if timeoutMs > maxShortAttemptMs && !s.hasResponded {
		if status := c.probe(s, timeoutMs); status != 0 {
			s.close()
			return status, nil
		}
	}

	s.requests <- encode(request)
	status, response := awaitResponse(s, timeoutMs)
	if status != 0 {
		s.close()
		return status, nil
	}
	s.hasResponded = true
	c.idleSockets[c.endpoints[0]] = s
	return c.decode(response)
}

// probe returns 0 once the node has responded. No connection is stale, because a broker's first calls are short.
func (c *client) probe(s *socket, timeoutMs int64) int64 {
	s.requests <- encode([]any{1, "leadership_poll", 0, probeMs, nil, nil, nil, nil, nil, 0, 0, 0})
	status, _ := awaitResponse(s, probeMs)
	if status != silent {
		return status
	}
	isReachable := isHostReachable(c.source, c.endpoints[0], silence-milliseconds(probeMs))
	if !isReachable && len(s.responses) == 0 {
		return disconnected
	}
	status, _ = awaitResponse(s, timeoutMs-probeMs)
	return status
}

// awaitResponse returns 0, disconnected or silent.
// It notices the end of a connection only at a check, as the example does.
func awaitResponse(s *socket, remainingMs int64) (int64, []byte) {
	for stepMs := int64(firstCheckMs); remainingMs > 0; stepMs = min(remainingMs, checkIntervalMs) {
		select {
		case response := <-s.responses:
			return 0, response
		case <-time.After(milliseconds(stepMs)):
		}
		if s.hasEnded() {
			return disconnected, nil
		}
		remainingMs -= stepMs
	}
	return silent, nil
}

func (c *client) decode(response []byte) (int64, []any) {
	decoder := msgpack.NewDecoder(bytes.NewReader(response))
	decoder.UseLooseInterfaceDecoding(true)
	fields := must(decoder.DecodeSlice())
	if id := integer(fields[1]); id != c.serial {
		panic(fmt.Sprint("request ", c.serial, " got the response of request ", id))
	}
	status, revision := integer(fields[2]), integer(fields[6])
	if (status == 0 || status == timeout) && (c.seen == nil || revision > c.seen[1]) {
		c.seen = []int64{integer(fields[3]), revision}
	}
	return status, fields[7:]
}

// read returns the records under a prefix, and their revision.
func (c *client) read(prefix string) (records []any, revision any, err error) {
	for arguments, consistency := []any{prefix}, linearizable; ; consistency = "session" {
		result, err := c.call("range", 0, consistency, arguments...)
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
	waitMs := min(pollMs+c.spreadMs, maxPollMs)
	arguments := []any{prefix, revision, waitMs, false, false, true, true, false, true}
	result, err := c.call("watch_poll", waitMs, linearizable, arguments...)
	if err == nil {
		c.spreadMs = integer(result[3])
	}
	return result, err
}
