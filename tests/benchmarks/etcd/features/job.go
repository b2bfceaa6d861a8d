package main

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

type job struct {
	Feature        string
	Size           int
	ValueBytes     int `json:"value_bytes"`
	Seed           uint64
	Seconds        float64
	Data           string
	DataKeys       int   `json:"data_keys"`
	DataRevision   int64 `json:"data_revision"`
	Scratch        string
	Sample         string
	SampleRevision int64 `json:"sample_revision"`
	Pauses         []float64
	// File is the input of the chore `import`.
	File string
}

type result struct {
	Operations int64   `json:"operations"`
	Seconds    float64 `json:"seconds"`
}

func (j job) dataKey(number int) string {
	return fmt.Sprintf("%s%08d", j.Data, number)
}

func (j job) scratchKey(number int) string {
	return fmt.Sprintf("%s%08d", j.Scratch, number)
}

func (j job) sampleKey(number int) string {
	return fmt.Sprintf("%s%08d", j.Sample, number)
}

// random returns a generator that depends only on the job's seed and on the stream.
func (j job) random(stream int) *rand.Rand {
	return rand.New(rand.NewPCG(j.Seed, uint64(stream)))
}

// value returns a JSON string of random letters, which every client can read.
func (j job) value(length, stream int) string {
	random := j.random(stream)
	letters := make([]byte, length)
	for index := range letters {
		letters[index] = 'a' + byte(random.IntN(26))
	}
	letters[0], letters[length-1] = '"', '"'
	return string(letters)
}

func (j job) ordinaryValue(stream int) string {
	return j.value(j.ValueBytes, stream)
}

// pause sleeps before the operation with this number.
func (j job) pause(number int) {
	seconds := j.Pauses[number%len(j.Pauses)]
	time.Sleep(time.Duration(seconds * float64(time.Second)))
}

func (j job) hasTimeLeft(startedAt time.Time) bool {
	return time.Since(startedAt).Seconds() < j.Seconds
}

func inParallel(workerCount int, work func(worker int)) {
	var workers sync.WaitGroup
	for worker := range workerCount {
		workers.Go(func() { work(worker) })
	}
	workers.Wait()
}

// repeatInParallel times an operation that each worker repeats, after one warm-up call.
func (j job) repeatInParallel(workerCount int, operation func(worker int)) result {
	inParallel(workerCount, operation)
	var operationCount atomic.Int64
	startedAt := time.Now()
	inParallel(workerCount, func(worker int) {
		for isFirst := true; isFirst || j.hasTimeLeft(startedAt); isFirst = false {
			operation(worker)
			operationCount.Add(1)
		}
	})
	return result{operationCount.Load(), time.Since(startedAt).Seconds()}
}

func (j job) repeat(operation func()) result {
	return j.repeatInParallel(1, func(int) { operation() })
}

// repeatPart repeats a step that returns the duration of its timed part. There is no warm-up call.
func (j job) repeatPart(step func() time.Duration) result {
	var total result
	startedAt := time.Now()
	for total.Operations == 0 || j.hasTimeLeft(startedAt) {
		total.Seconds += step().Seconds()
		total.Operations++
	}
	return total
}
