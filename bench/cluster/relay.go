package cluster

import (
	"bytes"
	"net"
	"time"
)

// startRelay listens at ownIP, and forwards connections to target with a delay in each direction. It replaces netem,
// which not every kernel has. Connections from ownIP are those of the benchmark's clients, and are not delayed.
func startRelay(ownIP, target string, delay time.Duration) (net.Listener, error) {
	listener, err := net.Listen("tcp", ownIP+":0")
	if err != nil {
		return nil, err
	}
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			if conn.RemoteAddr().(*net.TCPAddr).IP.String() == ownIP {
				go relay(conn, target, 0)
			} else {
				go relay(conn, target, delay)
			}
		}
	}()
	return listener, nil
}

func relay(incoming net.Conn, target string, delay time.Duration) {
	outgoing, err := net.Dial("tcp", target)
	if err != nil {
		time.AfterFunc(2*delay, func() { _ = incoming.Close() }) // a refusal takes a round trip
		return
	}
	go forward(incoming, outgoing, delay)
	forward(outgoing, incoming, delay)
}

// forward copies the data and the end of a stream with a delay.
func forward(to, from net.Conn, delay time.Duration) {
	defer to.Close()
	type chunk struct {
		data []byte
		due  time.Time
	}
	inFlight := make(chan chunk, 4096)
	go func() {
		defer close(inFlight)
		buffer := make([]byte, 64<<10)
		for {
			n, err := from.Read(buffer)
			inFlight <- chunk{bytes.Clone(buffer[:n]), time.Now().Add(delay)}
			if err != nil {
				return
			}
		}
	}()
	for c := range inFlight {
		time.Sleep(time.Until(c.due))
		_, _ = to.Write(c.data) // the other direction notices a broken connection
	}
}
