package main

import (
	"bytes"
	"log"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

const (
	oneWayDelay = 15 * time.Millisecond
	// queueTime is how long a packet may wait for a narrow link before it is dropped.
	queueTime = 50 * time.Millisecond
	// packetsMax is more than TCP has in flight.
	packetsMax = 65536
)

type packet struct {
	data    []byte
	arrival time.Time
}

type direction struct {
	packets   chan packet
	busyUntil time.Time
}

// relay returns each IPv4 packet with its addresses swapped, which changes no checksum. So a connection to the device's
// peer reaches the device's own address, with the kernel's congestion control at both ends and without netem.
func relay(name string, bitsPerSecond int) {
	device := attach(name)
	var directions [2]direction
	for index := range directions {
		directions[index].packets = make(chan packet, packetsMax)
		go deliver(directions[index].packets, device)
	}

	buffer := make([]byte, 65536)
	for {
		data := bytes.Clone(buffer[:must(device.Read(buffer))])
		// Only IPv4 without options has its addresses and ports at these offsets.
		if data[0] != 0x45 {
			continue
		}
		copy(data[12:16], buffer[16:20])
		copy(data[16:20], buffer[12:16])

		// A listener's port is below the ephemeral ones.
		isFromListener := bytes.Compare(data[20:22], data[22:24]) < 0
		if isFromListener {
			directions[0].send(data, bitsPerSecond)
		} else {
			directions[1].send(data, bitsPerSecond)
		}
	}
}

func attach(name string) *os.File {
	descriptor := must(unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK, 0))
	request := must(unix.NewIfreq(name))
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)

	if err := unix.IoctlIfreq(descriptor, unix.TUNSETIFF, request); err != nil {
		log.Fatal(err)
	}
	return os.NewFile(uintptr(descriptor), name)
}

func (d *direction) send(data []byte, bitsPerSecond int) {
	now := time.Now()
	backlog := max(d.busyUntil.Sub(now), 0)
	if backlog > queueTime {
		return
	}

	if bitsPerSecond > 0 {
		backlog += time.Duration(8*len(data)) * time.Second / time.Duration(bitsPerSecond)
	}
	d.busyUntil = now.Add(backlog)
	d.packets <- packet{data, d.busyUntil.Add(oneWayDelay)}
}

func deliver(packets <-chan packet, device *os.File) {
	for next := range packets {
		time.Sleep(time.Until(next.arrival))
		must(device.Write(next.data))
	}
}
