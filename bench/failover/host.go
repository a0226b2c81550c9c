package failover

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/bench/netns"
	"github.com/cairndb/cairn/bench/peer"
)

// host simulates three machines. Each has a network namespace and a file system, so its network can be cut and its disk stopped for any server. It
// requires root.
type host struct {
	netns.Network
	dir     string
	mounted []string

	roundTrip time.Duration // between the nodes
	relays    []net.Listener
	behind    map[string]string // the targets of the relays
}

const (
	commandTimeout = 20 * time.Second
	diskBytes      = 1 << 30 // sparse
)

func newHost(dir string, roundTrip time.Duration) (*host, error) {
	pid := os.Getpid()
	h := &host{Network: netns.Network{Name: "fo" + strconv.Itoa(pid), Subnet: "10.214." + strconv.Itoa(pid%250), Machines: peer.Nodes}, dir: dir}
	h.roundTrip, h.behind = roundTrip, map[string]string{}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	return h, h.Create()
}

func (h *host) disk(i int) string { return filepath.Join(h.dir, "n"+strconv.Itoa(i+1)) }

// layout gives each node an empty disk.
func (h *host) layout() (l peer.Layout, err error) {
	if err := h.unmount(); err != nil {
		return l, err
	}
	for i := range peer.Nodes {
		image := h.disk(i) + ".img"
		if err := os.RemoveAll(image); err != nil {
			return l, err
		}
		f, err := os.Create(image)
		if err == nil {
			err = errors.Join(f.Truncate(diskBytes), f.Close())
		}
		if err == nil {
			err = errors.Join(os.MkdirAll(h.disk(i), 0o755), run("mkfs.ext4", "-q", image))
		}
		if err == nil {
			err = run("mount", "-o", "loop", image, h.disk(i))
		}
		if err != nil {
			return l, err
		}
		h.mounted = append(h.mounted, h.disk(i))
		l.Client[i], l.Peer[i] = h.Address(i)+":7400", h.Address(i)+":7401"
		l.Store[i] = filepath.Join(h.disk(i), "store")
		if h.roundTrip > 0 {
			if l.Client[i], err = h.relay(l.Client[i]); err == nil {
				l.Peer[i], err = h.relay(l.Peer[i])
			}
		}
		if err != nil {
			return l, err
		}
	}
	return l, nil
}

func (h *host) unmount() (err error) {
	for _, m := range h.mounted {
		_ = run("fsfreeze", "-u", m) // fails unless the disk is frozen
		err = errors.Join(err, run("umount", m))
	}
	h.mounted = nil
	return err
}

func (h *host) close() error {
	for _, l := range h.relays {
		_ = l.Close()
	}
	return errors.Join(h.unmount(), h.Delete(), os.RemoveAll(h.dir))
}

// run runs a command.
func run(command ...string) error {
	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, command[0], command[1:]...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s: %w: %s", strings.Join(command, " "), err, bytes.TrimSpace(out))
	}
	return nil
}
