// Command load is the gRPC clients, the servers and the link of `lictor-bench resilience`.
//
//	load sick UPSTREAM fails|hangs|slow INSTANCE...  prints the last instance's share of the calls in percent,
//	                                                 their p99 in ms, and the percentage that fails
//	load stream UPSTREAM download|upload INSTANCE    prints the rate of one stream, in MB/s
//	load crowd UPSTREAM INSTANCE                     prints the median time of small calls beside downloads, in ms
//	load link DEVICE BITS-PER-SECOND                 delays the packets of a TUN device; 0 is no limit
//
// The first three serve the instances' addresses themselves, and call them through the proxy at UPSTREAM.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	runTimeout = time.Minute
	// warmUp precedes each measurement.
	warmUp   = 2 * time.Second
	measured = 4 * time.Second
)

func main() {
	if os.Args[1] == "link" {
		relay(os.Args[2], must(strconv.Atoi(os.Args[3])))
	}

	time.AfterFunc(runTimeout, func() { log.Fatal("the load has timed out") })
	switch upstream := os.Args[2]; os.Args[1] {
	case "sick":
		fmt.Println(sickShare(upstream, os.Args[3], os.Args[4:]))
	case "stream":
		fmt.Println(streamRate(upstream, os.Args[3], os.Args[4]))
	case "crowd":
		fmt.Println(crowdedLatency(upstream, os.Args[3]))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func serve(address string, handler grpc.StreamHandler) {
	listener := must(net.Listen("tcp", address))
	go func() { log.Fatal(grpc.NewServer(grpc.UnknownServiceHandler(handler)).Serve(listener)) }()
}

// connect returns a channel that has carried a call.
func connect(upstream string) *grpc.ClientConn {
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	channel := must(grpc.NewClient("passthrough:///"+upstream, plain, grpc.WithNoProxy()))

	for call(channel, time.Second) != nil {
		time.Sleep(100 * time.Millisecond)
	}
	return channel
}

func call(channel *grpc.ClientConn, timeout time.Duration) error {
	deadline, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	return channel.Invoke(deadline, "/bench/small", &emptypb.Empty{}, &emptypb.Empty{})
}

func respond(stream grpc.ServerStream) error {
	var message emptypb.Empty
	if err := stream.RecvMsg(&message); err != nil {
		return err
	}
	return stream.SendMsg(&message)
}
