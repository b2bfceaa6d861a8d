// When calls start, and how their outcomes are counted.
package main

import (
	"context"
	"errors"
	"maps"
	"strings"
	"sync"
	"time"
)

const (
	tick = 2 * time.Millisecond
	// A program that lags further skips calls, which the summary shows as a lower offered rate.
	maxCatchUp = time.Second
)

type load struct {
	Calls       string  `json:"calls"`
	ValueBytes  int     `json:"value_bytes"`
	TimeoutS    float64 `json:"timeout_s"`
	WorkerCount int     `json:"worker_count"`
	CallsPerS   float64 `json:"calls_per_s"`
	DurationS   float64 `json:"duration_s"`
}

type summary struct {
	StartedAt    float64        `json:"started_at"`
	DurationS    float64        `json:"duration_s"`
	CallCount    int            `json:"call_count"`
	SuccessCount int            `json:"success_count"`
	SecondHalf   int            `json:"second_half_success_count"`
	SlowestS     float64        `json:"slowest_s"`
	Errors       map[string]int `json:"errors"`
}

func seconds(count float64) time.Duration {
	return time.Duration(count * float64(time.Second))
}

func (l load) newContext() (context.Context, context.CancelFunc) {
	if l.TimeoutS == 0 {
		return context.Background(), func() {}
	}
	return context.WithTimeout(context.Background(), seconds(l.TimeoutS))
}

func describe(err error) string {
	if errors.Is(err, context.DeadlineExceeded) {
		return "deadline exceeded"
	}
	return err.Error()
}

func (p *program) run(l load) summary {
	var mutex sync.Mutex
	value, start, duration := strings.Repeat("v", l.ValueBytes), time.Now(), seconds(l.DurationS)
	total := summary{StartedAt: unixSeconds(start), Errors: map[string]int{}}
	send := func(number int) {
		startedAfter := time.Since(start)
		ctx, cancel := l.newContext()
		err := p.call(ctx, l.Calls, number, value)
		cancel()
		endedAfter := time.Since(start)
		mutex.Lock()
		defer mutex.Unlock()
		total.SlowestS = max(total.SlowestS, (endedAfter - startedAfter).Seconds())
		if err != nil {
			total.Errors[describe(err)]++
			return
		}
		total.SuccessCount++
		if duration/2 <= endedAfter && endedAfter < duration {
			total.SecondHalf++
		}
	}
	var callCount int
	if l.WorkerCount > 0 {
		callCount = runClosedLoop(l.WorkerCount, start.Add(duration), send)
	} else {
		callCount = runOpenLoop(l.CallsPerS, start.Add(duration), send)
	}
	mutex.Lock()
	defer mutex.Unlock()
	result := total
	result.CallCount = callCount
	result.DurationS = time.Since(start).Seconds()
	result.Errors = maps.Clone(total.Errors)
	return result
}

// runClosedLoop returns the number of calls when all have completed. Each worker sends at least one.
func runClosedLoop(workerCount int, end time.Time, send func(int)) (callCount int) {
	var workers sync.WaitGroup
	counts := make([]int, workerCount)
	for number := range counts {
		workers.Go(func() {
			for counts[number] == 0 || time.Now().Before(end) {
				send(number + counts[number]*workerCount)
				counts[number]++
			}
		})
	}
	workers.Wait()
	for _, count := range counts {
		callCount += count
	}
	return callCount
}

// runOpenLoop returns the number of calls at `end`, and leaves those in flight running.
func runOpenLoop(callsPerS float64, end time.Time, send func(int)) (callCount int) {
	// An idle goroutine is reused, because a new one grows its stack several times in each call.
	numbers := make(chan int)
	defer close(numbers)
	interval := seconds(1 / callsPerS)
	for dueAt := time.Now(); time.Now().Before(end); time.Sleep(tick) {
		now := time.Now()
		if now.Sub(dueAt) > maxCatchUp {
			dueAt = now.Add(-maxCatchUp)
		}
		for ; dueAt.Before(now); dueAt = dueAt.Add(interval) {
			select {
			case numbers <- callCount:
			default:
				go func(first int) {
					send(first)
					for number := range numbers {
						send(number)
					}
				}(callCount)
			}
			callCount++
		}
	}
	return callCount
}
