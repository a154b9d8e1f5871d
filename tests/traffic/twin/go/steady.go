package main

import (
	"context"
	"fmt"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"
)

const steadyCallers = 4

// steadyCall takes 50 ms. Its body is a stream, which no client sends twice.
var steadyCall = spec{upload: 100, download: 100, hold: 50}

// steady makes calls until SIGTERM, and prints their outcomes as `sample load` does.
func steady(client exchange) {
	running, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()

	var lock sync.Mutex
	var slowest time.Duration
	var sent int
	outcomes := map[string]int{}
	record := func(err error, latency time.Duration) {
		lock.Lock()
		defer lock.Unlock()

		outcome := "ok call"
		if err != nil {
			outcome = "failed " + strings.Join(strings.Fields(err.Error()), " ")
		}
		outcomes[outcome]++
		slowest = max(slowest, latency)
		if sent++; sent%10 == 0 {
			fmt.Println("progress", sent)
		}
	}

	var callers sync.WaitGroup
	for range steadyCallers {
		callers.Go(func() {
			for running.Err() == nil {
				began := time.Now()
				err := makeCall(client, steadyCall, 0)
				record(err, time.Since(began))
				time.Sleep(150 * time.Millisecond)
			}
		})
	}
	callers.Wait()

	for outcome, count := range outcomes {
		fmt.Println(count, outcome)
	}
	fmt.Println("slowest_ms", slowest.Milliseconds())
}
