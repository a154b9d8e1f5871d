package main

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	callInterval = 2 * time.Millisecond
	callTimeout  = 2 * time.Second
	serviceTime  = 10 * time.Millisecond
	slowFactor   = 50
	// healthyCalls is what each instance gets before the fault begins.
	healthyCalls = 200
)

func sickShare(upstream, fault string, instances []string) (share, p99, failed float64) {
	var hasBegun atomic.Bool
	calls := make([]atomic.Int64, len(instances))
	sick := len(instances) - 1
	for index, address := range instances {
		serve(address, func(_ any, stream grpc.ServerStream) error {
			calls[index].Add(1)
			if index == sick && hasBegun.Load() {
				return misbehave(fault, stream)
			}

			time.Sleep(serviceTime)
			return respond(stream)
		})
	}

	var sample results
	channel := connect(upstream)
	go func() {
		for range time.Tick(callInterval) {
			go sample.call(channel)
		}
	}()
	for index := range calls {
		for calls[index].Load() < healthyCalls {
			time.Sleep(serviceTime)
		}
	}

	hasBegun.Store(true)
	time.Sleep(warmUp)
	for index := range calls {
		calls[index].Store(0)
	}
	sample.isOpen.Store(true)
	time.Sleep(measured)
	sample.isOpen.Store(false)

	var total int64
	for index := range calls {
		total += calls[index].Load()
	}
	share = 100 * float64(calls[sick].Load()) / float64(total)

	// The last calls of the sample may run until their deadline.
	time.Sleep(callTimeout + serviceTime)
	p99, failed = sample.summary()
	return share, p99, failed
}

// results holds the calls that begin while it is open.
type results struct {
	isOpen    atomic.Bool
	mutex     sync.Mutex
	latencies []time.Duration
	failures  int
}

func (sample *results) call(channel *grpc.ClientConn) {
	isCounted := sample.isOpen.Load()
	sent := time.Now()
	err := call(channel, callTimeout)
	if !isCounted {
		return
	}

	sample.mutex.Lock()
	defer sample.mutex.Unlock()
	sample.latencies = append(sample.latencies, time.Since(sent))
	if err != nil {
		sample.failures++
	}
}

// summary returns the p99 in ms, with each failed call at the time that it took, and the percentage that failed.
func (sample *results) summary() (p99, failed float64) {
	sample.mutex.Lock()
	defer sample.mutex.Unlock()

	count := len(sample.latencies)
	slices.Sort(sample.latencies)
	return sample.latencies[count*99/100].Seconds() * 1000, 100 * float64(sample.failures) / float64(count)
}

func misbehave(fault string, stream grpc.ServerStream) error {
	switch fault {
	case "fails":
		return status.Error(codes.Unavailable, "the instance is sick")
	case "hangs":
		<-stream.Context().Done()
		return stream.Context().Err()
	default:
		time.Sleep(slowFactor * serviceTime)
		return respond(stream)
	}
}
