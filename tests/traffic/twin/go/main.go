// Command load serves or makes calls whose bytes both ends verify. ../load.mjs, ../java and ../python have the
// same program for other stacks.
//
//	load serve PROTOCOL ADDRESS [pinging]
//	load call PROTOCOL ADDRESS ROUNDS CALLS UPLOAD-BYTES DOWNLOAD-BYTES HOLD-MS PAUSE-MS WARM-UPS
//	load steady PROTOCOL ADDRESS
//
// The calls of a round run at once. The server holds each before it reads, and the client pauses after each 64 KiB.
// The warm-up calls come first, one after the other and with neither delay. A pinging server of HTTP/2 pings
// each silent client.
package main

import (
	"bytes"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"slices"
	"strings"
	"time"
)

const (
	chunk  = 64 * 1024
	period = 251
)

// pattern has a chunk that starts at each phase.
var pattern = func() []byte {
	data := make([]byte, chunk+period)
	for index := range data {
		data[index] = byte(index % period)
	}
	return data
}()

// spec is what the server learns about a call. The number is the phase of its bytes.
type spec struct{ number, upload, download, hold int }

// exchange makes one call. It passes the request's body to send, and the response's to receive.
type exchange func(name string, send func(io.Writer) error, receive func(io.Reader) error) error

func main() {
	protocol, address := os.Args[2], os.Args[3]
	if os.Args[1] == "serve" {
		listener, err := net.Listen("tcp", address)
		if err != nil {
			log.Fatal(err)
		}
		log.Fatal(serve(protocol, listener, slices.Contains(os.Args, "pinging")))
	}
	if os.Args[1] == "steady" {
		steady(connect(protocol, address))
		return
	}

	var call spec
	var rounds, calls, pause, warmUps int
	if _, err := fmt.Sscan(strings.Join(os.Args[4:], " "), &rounds, &calls, &call.upload, &call.download, &call.hold, &pause, &warmUps); err != nil {
		log.Fatal(err)
	}

	client := connect(protocol, address)
	for range warmUps {
		round(client, 1, spec{upload: call.upload, download: call.download}, 0)
	}
	for range rounds {
		round(client, calls, call, time.Duration(pause)*time.Millisecond)
	}
}

func round(client exchange, calls int, call spec, pause time.Duration) {
	results := make(chan error, calls)
	for number := range calls {
		numbered := call
		numbered.number = number
		go func() { results <- makeCall(client, numbered, pause) }()
	}

	for range calls {
		if err := <-results; err != nil {
			log.Fatal("a call has failed: ", err)
		}
	}
}

func makeCall(client exchange, call spec, pause time.Duration) error {
	return client(
		fmt.Sprintf("/twin/%d-%d-%d-%d", call.number, call.upload, call.download, call.hold),
		func(body io.Writer) error { return write(body, call.number, call.upload, pause) },
		func(body io.Reader) error { return verify(body, call.number, call.download, pause) },
	)
}

func handle(name string, request io.Reader, response io.Writer) error {
	var call spec
	if _, err := fmt.Sscanf(name, "/twin/%d-%d-%d-%d", &call.number, &call.upload, &call.download, &call.hold); err != nil {
		return err
	}
	fmt.Println("request", name)

	time.Sleep(time.Duration(call.hold) * time.Millisecond)
	if err := verify(request, call.number, call.upload, 0); err != nil {
		return err
	}
	return write(response, call.number, call.download, 0)
}

func write(body io.Writer, phase, length int, pause time.Duration) error {
	for offset := 0; offset < length; offset += chunk {
		if offset > 0 {
			time.Sleep(pause)
		}
		if _, err := body.Write(pattern[(phase+offset)%period:][:min(chunk, length-offset)]); err != nil {
			return err
		}
	}
	return nil
}

func verify(body io.Reader, phase, length int, pause time.Duration) error {
	buffer := make([]byte, chunk)
	for offset := 0; offset < length; offset += chunk {
		if offset > 0 {
			time.Sleep(pause)
		}
		part := buffer[:min(chunk, length-offset)]
		if _, err := io.ReadFull(body, part); err != nil {
			return fmt.Errorf("after %d bytes: %w", offset, err)
		}
		if !bytes.HasPrefix(pattern[(phase+offset)%period:], part) {
			return fmt.Errorf("wrong bytes after %d", offset)
		}
	}

	if _, err := io.ReadFull(body, buffer[:1]); err != io.EOF {
		return fmt.Errorf("the body has no clean end: %v", err)
	}
	return nil
}
