package main

// A REQ socket with CURVE on one TCP connection (ZMTP 3.1 and CurveZMQ), with the TCP options of the example.

import (
	"bufio"
	"context"
	"crypto/ecdh"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"slices"
	"syscall"
	"time"

	"golang.org/x/crypto/nacl/box"
	"golang.org/x/crypto/salsa20/salsa"
)

const (
	silence                             = 3 * time.Second
	ipBindAddressNoPort, tcpUserTimeout = 24, 18
	moreFlag, longFlag, commandFlag     = 1, 2, 4
	metadata                            = "\x0bSocket-Type\x00\x00\x00\x03REQ\x08Identity\x00\x00\x00\x00"
)

// All connections share their transient key. That costs a node the same, and halves the key exchanges of the clients,
// which run on the nodes' cores. A real client must not do it.
var (
	transientKey = must(ecdh.X25519().GenerateKey(rand.Reader))
	secretKey    *ecdh.PrivateKey
	serverKey    []byte
	helloKey     [32]byte
)

// deriveBoxKey is box.Precompute, which would also compute the public key of secret each time.
func deriveBoxKey(public []byte, secret *ecdh.PrivateKey) (key [32]byte) {
	shared := must(secret.ECDH(must(ecdh.X25519().NewPublicKey(public))))
	salsa.HSalsa20(&key, new([16]byte), (*[32]byte)(shared), &salsa.Sigma)
	return key
}

type socket struct {
	requests, responses chan []byte
	ended               chan struct{}
	close               context.CancelFunc
	connection          net.Conn
	reader              *bufio.Reader
	sessionKey          [32]byte
	nonce               uint64
	hasResponded        bool
}

// connect returns at once, like ZeroMQ's.
func connect(source net.IP, address string) *socket {
	counts.dials.Add(1)
	ctx, cancel := context.WithCancel(context.Background())
	s := &socket{requests: make(chan []byte, 1), responses: make(chan []byte, 1), close: cancel}
	s.ended = make(chan struct{})
	go func() {
		defer close(s.ended)
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: source}, Control: setOptions}
		dialer.KeepAliveConfig = net.KeepAliveConfig{Enable: true, Idle: time.Second, Interval: time.Second, Count: 2}
		connection, err := dialer.DialContext(ctx, "tcp", address)
		if err != nil {
			if !errors.Is(err, syscall.ECONNREFUSED) {
				<-ctx.Done() // ZeroMQ gives up only after a refusal
			}
			return
		}
		context.AfterFunc(ctx, func() { connection.Close() })
		s.connection, s.reader = connection, bufio.NewReaderSize(connection, 256)
		if s.shakeHands() == nil {
			go s.sendRequests(ctx)
			s.receiveResponses()
		}
	}()
	return s
}

// isHostReachable opens a TCP connection, and closes it again.
func isHostReachable(source net.IP, address string, limit time.Duration) bool {
	counts.dials.Add(1)
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: source}, Control: setOptions, Timeout: limit}
	connection, err := dialer.Dial("tcp", address)
	if err != nil {
		return false
	}
	connection.Close()
	return true
}

func (s *socket) hasEnded() bool {
	select {
	case <-s.ended:
		return true
	default:
		return false
	}
}

func setOptions(_, _ string, raw syscall.RawConn) error {
	return raw.Control(func(descriptor uintptr) {
		must(0, syscall.SetsockoptInt(int(descriptor), syscall.IPPROTO_IP, ipBindAddressNoPort, 1))
		must(0, syscall.SetsockoptInt(int(descriptor), syscall.IPPROTO_TCP, tcpUserTimeout, int(silence.Milliseconds())))
	})
}

func frame(flags byte, parts ...[]byte) []byte {
	body := slices.Concat(parts...)
	if len(body) < 256 {
		return append([]byte{flags, byte(len(body))}, body...)
	}
	return append(binary.BigEndian.AppendUint64([]byte{flags | longFlag}, uint64(len(body))), body...)
}

func (s *socket) read(size int) ([]byte, error) {
	data := make([]byte, size)
	_, err := io.ReadFull(s.reader, data)
	return data, err
}

// readFrame returns what follows the name of a command.
func (s *socket) readFrame(name string) ([]byte, error) {
	header, err := s.read(2)
	size := int(header[1])
	if header[0]&longFlag != 0 {
		header, err = s.read(7)
		size = int(binary.BigEndian.Uint32(header[3:]))
	}
	if err != nil {
		return nil, err
	}
	body, err := s.read(size)
	if err != nil || size <= len(name) || string(body[1:1+len(name)]) != name {
		return nil, errors.New("no " + name)
	}
	return body[1+len(name):], nil
}

func makeNonce(prefix string, rest []byte) *[24]byte {
	return (*[24]byte)(append([]byte(prefix), rest...))
}

// seal returns a new short nonce and the box.
func (s *socket) seal(prefix string, parts ...[]byte) []byte {
	s.nonce++
	short := binary.BigEndian.AppendUint64(nil, s.nonce)
	return box.SealAfterPrecomputation(short, slices.Concat(parts...), makeNonce(prefix, short), &s.sessionKey)
}

func (s *socket) open(prefix string, sealed []byte) []byte {
	size := 24 - len(prefix)
	opened, isAuthentic := box.OpenAfterPrecomputation(nil, sealed[size:], makeNonce(prefix, sealed[:size]), &s.sessionKey)
	if !isAuthentic {
		panic("a box of the node does not open")
	}
	return opened
}

// shakeHands ignores the errors of writes, because the next read reports them.
func (s *socket) shakeHands() error {
	s.connection.Write(append([]byte("\xff\x00\x00\x00\x00\x00\x00\x00\x01\x7f\x03\x01CURVE"), make([]byte, 47)...))
	if _, err := s.read(64); err != nil {
		return err
	}
	public := transientKey.PublicKey().Bytes()
	s.sessionKey = helloKey
	hello := s.seal("CurveZMQHELLO---", make([]byte, 64))
	s.connection.Write(frame(commandFlag, []byte("\x05HELLO\x01\x00"), make([]byte, 72), public, hello))
	welcome, err := s.readFrame("WELCOME")
	if err != nil {
		return err
	}
	welcome = s.open("WELCOME-", welcome)
	nodeKey, cookie, vouchNonce := welcome[:32], welcome[32:], []byte(rand.Text()[:16])
	s.sessionKey = deriveBoxKey(nodeKey, transientKey)
	keys, vouchKey := slices.Concat(public, serverKey), deriveBoxKey(nodeKey, secretKey)
	vouch := box.SealAfterPrecomputation(nil, keys, makeNonce("VOUCH---", vouchNonce), &vouchKey)
	initiate := s.seal("CurveZMQINITIATE", secretKey.PublicKey().Bytes(), vouchNonce, vouch, []byte(metadata))
	s.connection.Write(frame(commandFlag, []byte("\x08INITIATE"), cookie, initiate))
	_, err = s.readFrame("READY")
	return err
}

func (s *socket) sendRequests(ctx context.Context) {
	for name := []byte("\x07MESSAGE"); ; {
		select {
		case <-ctx.Done():
			return
		case request := <-s.requests:
			delimiter := frame(0, name, s.seal("CurveZMQMESSAGEC", []byte{moreFlag}))
			s.connection.Write(append(delimiter, frame(0, name, s.seal("CurveZMQMESSAGEC", []byte{0}, request))...))
		}
	}
}

func (s *socket) receiveResponses() {
	for {
		message, err := s.readFrame("MESSAGE")
		if err != nil {
			return
		}
		if message = s.open("CurveZMQMESSAGES", message); message[0]&moreFlag == 0 {
			s.responses <- message[1:]
		}
	}
}
