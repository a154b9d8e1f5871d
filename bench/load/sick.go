package main

import (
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

func sickShare(upstream, fault string, instances []string) float64 {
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

	channel := connect(upstream)
	go func() {
		for range time.Tick(callInterval) {
			// The instances count the calls, whatever their result.
			go func() { _ = call(channel, callTimeout) }()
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
	time.Sleep(measured)

	var total int64
	for index := range calls {
		total += calls[index].Load()
	}
	return 100 * float64(calls[sick].Load()) / float64(total)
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
