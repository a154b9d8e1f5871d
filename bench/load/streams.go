package main

import (
	"context"
	"log"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

const (
	messageBytes = 64 * 1024
	downloads    = 16
)

// received counts the bytes of all streams, at whichever end reads them.
var received atomic.Int64

func streamRate(upstream, direction, instance string) float64 {
	serve(instance, handleStream)
	go transfer(connect(upstream), direction)

	time.Sleep(warmUp)
	received.Store(0)
	begun := time.Now()
	time.Sleep(measured)
	return float64(received.Load()) / 1e6 / time.Since(begun).Seconds()
}

func crowdedLatency(upstream, instance string) int64 {
	serve(instance, handleStream)
	bulk := connect(upstream)
	small := connect(upstream)
	for range downloads {
		go transfer(bulk, "download")
	}
	time.Sleep(warmUp)

	var latencies []time.Duration
	for begun := time.Now(); time.Since(begun) < measured; {
		sent := time.Now()
		if err := call(small, runTimeout); err != nil {
			log.Fatal("a small call has failed: ", err)
		}
		latencies = append(latencies, time.Since(sent))
	}

	slices.Sort(latencies)
	return latencies[len(latencies)/2].Milliseconds()
}

func handleStream(_ any, stream grpc.ServerStream) error {
	switch method, _ := grpc.MethodFromServerStream(stream); method {
	case "/bench/download":
		return sendAll(stream.SendMsg)
	case "/bench/upload":
		return receiveAll(stream.RecvMsg)
	default:
		return respond(stream)
	}
}

// transfer runs a stream until the process exits.
func transfer(channel *grpc.ClientConn, direction string) {
	description := grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream := must(channel.NewStream(context.Background(), &description, "/bench/"+direction))

	if direction == "upload" {
		log.Fatal("the upload has failed: ", sendAll(stream.SendMsg))
	}
	log.Fatal("a download has failed: ", receiveAll(stream.RecvMsg))
}

func sendAll(send func(any) error) error {
	message := wrapperspb.Bytes(make([]byte, messageBytes))
	for {
		if err := send(message); err != nil {
			return err
		}
	}
}

func receiveAll(receive func(any) error) error {
	var message wrapperspb.BytesValue
	for {
		if err := receive(&message); err != nil {
			return err
		}
		received.Add(int64(len(message.Value)))
	}
}
