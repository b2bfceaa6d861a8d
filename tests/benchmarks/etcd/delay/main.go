// A TCP proxy that delays all data, to emulate the distance between nodes without root.
//
//	delay ROUND_TRIP TARGET...
//
// It listens on one free loopback port for each target and prints one JSON object: these addresses, and the median
// round trip that it measured through such a port. It exits when its standard input closes.
// It does not emulate loss, jitter, limited bandwidth or TCP's slow start.
package main

import (
	"bytes"
	"encoding/json"
	"io"
	"log"
	"net"
	"os"
	"runtime"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

const (
	chunkBytes     = 64 << 10
	chunksInFlight = 4096 // for each direction of a connection; a full queue blocks the sender
	pings          = 7
)

type chunk struct {
	data      []byte
	deliverAt time.Time
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// forward continues to read while earlier chunks wait, so the delay does not limit throughput.
func forward(from, to net.Conn, delay time.Duration) {
	queue := make(chan chunk, chunksInFlight)
	go func() {
		defer close(queue)
		buffer := make([]byte, chunkBytes)
		for {
			count, err := from.Read(buffer)
			if err != nil {
				return
			}
			queue <- chunk{bytes.Clone(buffer[:count]), time.Now().Add(delay)}
		}
	}()
	// time.Sleep would round a short delay up to a millisecond.
	descriptor := must(unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK))
	timer, expirations := os.NewFile(uintptr(descriptor), "timer"), make([]byte, 8)
	defer timer.Close()
	for next := range queue {
		if wait := time.Until(next.deliverAt); wait > 0 {
			expiry := unix.ItimerSpec{Value: unix.NsecToTimespec(wait.Nanoseconds())}
			must(0, unix.TimerfdSettime(descriptor, 0, &expiry, nil))
			must(timer.Read(expirations))
		}
		if _, err := to.Write(next.data); err != nil {
			from.Close() // stops the reader, which closes the queue
		}
	}
	to.Close()
}

// serve handles the connections to a free port, and returns its address.
func serve(handle func(net.Conn)) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go func() {
		for {
			go handle(must(listener.Accept()))
		}
	}()
	return listener.Addr().String()
}

func proxy(target string, roundTrip time.Duration) string {
	return serve(func(client net.Conn) {
		server, err := net.Dial("tcp", target)
		if err != nil {
			client.Close()
			return
		}
		go forward(client, server, roundTrip/2)
		forward(server, client, roundTrip/2)
	})
}

// measure returns the median round trip to an echo server behind a proxy.
func measure(roundTrip time.Duration) time.Duration {
	echo := serve(func(peer net.Conn) { io.Copy(peer, peer) })
	connection := must(net.Dial("tcp", proxy(echo, roundTrip)))
	defer connection.Close()
	samples, ping := make([]time.Duration, pings), []byte{0}
	for number := range samples {
		sentAt := time.Now()
		must(connection.Write(ping))
		must(connection.Read(ping))
		samples[number] = time.Since(sentAt)
	}
	slices.Sort(samples)
	return samples[pings/2]
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: delay ROUND_TRIP TARGET...")
	}
	runtime.GOMAXPROCS(1) // waking a second thread costs more than forwarding a chunk
	roundTrip := must(time.ParseDuration(os.Args[1]))
	var addresses []string
	for _, target := range os.Args[2:] {
		addresses = append(addresses, proxy(target, roundTrip))
	}
	report := map[string]any{"addresses": addresses, "round_trip_ms": measure(roundTrip).Seconds() * 1e3}
	must(os.Stdout.Write(append(must(json.Marshal(report)), '\n')))
	must(io.Copy(io.Discard, os.Stdin))
}
