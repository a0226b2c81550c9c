package routing

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// The layout of inet_diag_sockid, and its place in inet_diag_msg; see sock_diag(7).
const (
	socketIDOffset     = 4
	socketIDBytes      = 48
	localAddressOffset = 4
)

// resetConnections aborts the TCP connections whose local address is the virtual one, like "ss --kill". The library's
// SocketDestroy supports only IPv4.
func (b *binding) resetConnections() error {
	sockets, err := b.socketRequest(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP, make([]byte, socketIDBytes))
	if err != nil {
		return fmt.Errorf("list connections: %w", err)
	}
	for _, socket := range sockets {
		id := socket[socketIDOffset:][:socketIDBytes]
		if !bytes.HasPrefix(id[localAddressOffset:], b.ip()) {
			continue
		}
		if _, err := b.socketRequest(nl.SOCK_DESTROY, unix.NLM_F_ACK, id); err != nil && !errors.Is(err, unix.ENOENT) {
			return fmt.Errorf("reset a connection: %w", err)
		}
	}
	return nil
}

// socketRequest sends an inet_diag_req_v2 for established TCP connections.
func (b *binding) socketRequest(kind, flags int, id []byte) ([][]byte, error) {
	req := nl.NewNetlinkRequest(kind, flags)
	req.AddRawData([]byte{byte(b.family()), unix.IPPROTO_TCP, 0, 0})
	req.AddRawData(binary.NativeEndian.AppendUint32(nil, 1<<netlink.TCP_ESTABLISHED))
	req.AddRawData(id)
	return req.Execute(unix.NETLINK_INET_DIAG, 0)
}
