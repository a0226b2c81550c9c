package transport_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/transport/transporttest"
)

func TestProxyInEnvironmentIsIgnored(t *testing.T) {
	const proxy = "http://127.0.0.1:1"
	if os.Getenv("HTTPS_PROXY") != proxy { // Go reads the variable only once, so the test needs a new process
		child := exec.Command(os.Args[0], "-test.run", "^"+t.Name()+"$")
		child.Env = append(os.Environ(), "HTTPS_PROXY="+proxy, "NO_PROXY=", "no_proxy=")
		if out, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v:\n%s", err, out)
		}
		return
	}
	book := &addresses{byNode: make(map[base.NodeID]string)}
	a := start(t, book, 1, 1, transporttest.NewRecorder())
	start(t, book, 2, 1, transporttest.NewRecorder())
	// 0.0.0.0 leads to this machine too, but unlike a loopback address, it is not exempt from proxies.
	_, port, _ := strings.Cut(book.byNode[2], ":")
	book.set(2, "0.0.0.0:"+port)
	peer := nodepb.NewMembershipClient(a.transport.Conn(2))
	if _, err := peer.Heartbeat(t.Context(), &metapb.HeartbeatRequest{NodeId: 5}); err != nil {
		t.Error(err)
	}
}
