package start

import (
	"log/slog"
	"net"
	"os"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// notifyEnv names the socket at which systemd waits for the state of a service with Type=notify (man sd_notify).
const notifyEnv = "NOTIFY_SOCKET"

// startWait is how long systemctl start waits for a running node to serve. A node that takes longer is probably waiting
// for other nodes or for cairn init. It then reports that it is ready anyway, so that it blocks neither the boot nor
// the operator's next command.
const startWait = 10 * time.Second

// notifyTimeout keeps a supervisor that does not read its socket from blocking the node.
const notifyTimeout = time.Second

// notifier reports the node's state to systemd. Without a socket it does nothing.
type notifier struct {
	socket string
	log    *slog.Logger
}

// takeNotifier returns a notifier, and removes notifyEnv from the environment. Otherwise the node's children, such as
// PostgreSQL, would report their own state as that of the node.
func takeNotifier(e cli.Env, log *slog.Logger) notifier {
	n := notifier{e.Getenv(notifyEnv), log}
	_ = os.Unsetenv(notifyEnv) // cannot fail for a valid name
	return n
}

// environ returns the environment for a binary that replaces this process.
func (n notifier) environ() []string {
	if n.socket == "" {
		return os.Environ()
	}
	return append(os.Environ(), notifyEnv+"="+n.socket)
}

// ready tells systemd that the service has started, and sets the line that systemctl status shows. It may be called
// again.
func (n notifier) ready(status string) {
	if n.socket == "" {
		return
	}
	conn, err := net.Dial("unixgram", n.socket)
	if err == nil {
		defer conn.Close()
		_ = conn.SetDeadline(time.Now().Add(notifyTimeout)) // fails only if conn is closed
		_, err = conn.Write([]byte("READY=1\nSTATUS=" + status))
	}
	if err != nil {
		n.log.Warn("cannot notify systemd", "error", err)
	}
}
