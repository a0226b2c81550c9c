package failover

import (
	"bytes"
	"net"
	"strings"
	"time"

	"github.com/cairndb/cairn/bench/netns"
)

// relay puts a node at a distance from the other nodes, on a kernel without netem. It returns an address of this
// process that forwards to target. Connections of this process's own clients are not delayed.
func (h *host) relay(target string) (address string, err error) {
	own := h.Address(netns.Host)
	l, err := net.Listen("tcp", own+":0")
	if err != nil {
		return "", err
	}
	h.relays, h.behind[l.Addr().String()] = append(h.relays, l), target
	go func() {
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			delay := h.roundTrip / 2
			if in.RemoteAddr().(*net.TCPAddr).IP.String() == own {
				delay = 0
			}
			go func() {
				out, err := net.Dial("tcp", target)
				if err != nil {
					time.AfterFunc(2*delay, func() { _ = in.Close() })
					return
				}
				go forward(in, out, delay)
				forward(out, in, delay)
			}()
		}
	}()
	return l.Addr().String(), nil
}

// forward copies data, and the end of the stream, with a delay.
func forward(to, from net.Conn, delay time.Duration) {
	type chunk struct {
		data []byte
		due  time.Time
	}
	inFlight := make(chan chunk, 4096)
	go func() {
		defer close(inFlight)
		for buf := make([]byte, 64<<10); ; {
			n, err := from.Read(buf)
			if inFlight <- (chunk{bytes.Clone(buf[:n]), time.Now().Add(delay)}); err != nil {
				return
			}
		}
	}()
	for c := range inFlight {
		<-time.After(time.Until(c.due))
		_, _ = to.Write(c.data) // the other direction notices a broken connection
	}
	_ = to.Close()
}

// listenBehindRelays changes a server's flags, so that it advertises its relays, but listens at their targets.
func (h *host) listenBehindRelays(args []string) []string {
	for i, flag := range args[:len(args)-1] {
		address := strings.TrimPrefix(args[i+1], "http://")
		if target, ok := h.behind[address]; ok && strings.HasPrefix(flag, "--listen") {
			args[i+1] = strings.Replace(args[i+1], address, target, 1)
		}
	}
	return args
}
