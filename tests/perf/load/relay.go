package main

import (
	"net"
	"strings"
	"syscall"
	"time"
)

// relay forwards ports with a delay in each direction. It never returns.
func relay(delay time.Duration, ports []string) {
	for _, pair := range ports {
		from, to, _ := strings.Cut(pair, ":")
		listener := must(net.Listen("tcp", "127.0.0.1:"+from))
		go func() {
			for {
				caller := must(listener.Accept())
				member, err := net.Dial("tcp", "127.0.0.1:"+to)
				if err != nil {
					caller.Close()
					continue
				}
				go forward(caller, member, delay)
				go forward(member, caller, delay)
			}
		}()
	}
	select {}
}

func forward(from, to net.Conn, delay time.Duration) {
	type packet struct {
		due   time.Time
		bytes []byte
	}
	packets := make(chan packet, 1024)
	go func() {
		defer close(packets)
		buffer := make([]byte, 256<<10)
		for {
			count, err := from.Read(buffer)
			if err != nil {
				return
			}
			packets <- packet{time.Now().Add(delay), append([]byte(nil), buffer[:count]...)}
		}
	}()
	defer to.Close()
	for next := range packets {
		// time.Sleep can be a millisecond late.
		for time.Now().Before(next.due) {
			left := syscall.NsecToTimespec(int64(time.Until(next.due)))
			syscall.Nanosleep(&left, nil)
		}
		if _, err := to.Write(next.bytes); err != nil {
			from.Close()
		}
	}
}
