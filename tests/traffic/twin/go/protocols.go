package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// messages makes a gRPC stream a stream of bytes.
type messages struct {
	stream interface {
		SendMsg(any) error
		RecvMsg(any) error
	}
	unread wrapperspb.BytesValue
}

func (m *messages) Write(data []byte) (int, error) {
	return len(data), m.stream.SendMsg(wrapperspb.Bytes(data))
}

func (m *messages) Read(space []byte) (int, error) {
	if len(m.unread.Value) == 0 {
		if err := m.stream.RecvMsg(&m.unread); err != nil {
			return 0, err
		}
	}
	count := copy(space, m.unread.Value)
	m.unread.Value = m.unread.Value[count:]
	return count, nil
}

func httpVersion(protocol string) *http.Protocols {
	var versions http.Protocols
	versions.SetHTTP1(protocol == "http")
	versions.SetUnencryptedHTTP2(protocol == "http2")
	return &versions
}

func serve(protocol string, listener net.Listener, isPinging bool) error {
	switch protocol {
	case "tcp":
		return serveTCP(listener)
	case "grpc":
		return grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			name, _ := grpc.MethodFromServerStream(stream)
			body := &messages{stream: stream}
			return handle(name, body, body)
		})).Serve(listener)
	default:
		handler := func(response http.ResponseWriter, request *http.Request) {
			if handle(request.URL.Path, request.Body, response) != nil {
				panic(http.ErrAbortHandler)
			}
		}
		server := http.Server{Handler: http.HandlerFunc(handler), Protocols: httpVersion(protocol)}
		if isPinging {
			server.HTTP2 = &http.HTTP2Config{SendPingTimeout: 100 * time.Millisecond}
		}
		return server.Serve(listener)
	}
}

// serveTCP takes a connection's first line for the call's name.
func serveTCP(listener net.Listener) error {
	for {
		connection, err := listener.Accept()
		if err != nil {
			return err
		}

		go func() {
			defer connection.Close()
			request := bufio.NewReader(connection)
			// The client sees either error as a short response.
			name, _ := request.ReadString('\n')
			_ = handle(name, request, connection)
		}()
	}
}

func connect(protocol, address string) exchange {
	switch protocol {
	case "tcp":
		return connectTCP(address)
	case "grpc":
		return connectGRPC(address)
	default:
		return connectHTTP(protocol, address)
	}
}

func connectTCP(address string) exchange {
	return func(name string, send func(io.Writer) error, receive func(io.Reader) error) error {
		connection, err := net.Dial("tcp", address)
		if err != nil {
			return err
		}
		defer connection.Close()

		_, err = fmt.Fprintln(connection, name)
		return errors.Join(err, send(connection), connection.(*net.TCPConn).CloseWrite(), receive(connection))
	}
}

func connectGRPC(address string) exchange {
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	channel, err := grpc.NewClient("passthrough:///"+address, plain, grpc.WithNoProxy())
	if err != nil {
		log.Fatal(err)
	}

	return func(name string, send func(io.Writer) error, receive func(io.Reader) error) error {
		stream, err := channel.NewStream(context.Background(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, name)
		if err != nil {
			return err
		}

		body := &messages{stream: stream}
		return errors.Join(send(body), stream.CloseSend(), receive(body))
	}
}

func connectHTTP(protocol, address string) exchange {
	client := http.Client{Transport: &http.Transport{Protocols: httpVersion(protocol)}}

	return func(name string, send func(io.Writer) error, receive func(io.Reader) error) error {
		body, sender := io.Pipe()
		go func() { sender.CloseWithError(send(sender)) }()

		response, err := client.Post("http://"+address+name, "application/octet-stream", body)
		if err != nil {
			return err
		}
		defer response.Body.Close()

		if response.StatusCode != http.StatusOK {
			cause, _ := io.ReadAll(response.Body)
			return fmt.Errorf("%s: %s", response.Status, cause)
		}
		return receive(response.Body)
	}
}
