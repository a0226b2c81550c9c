package node

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
)

func TestDeletedCredentialsAreRestored(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 1, Config{Security: authn.Options{Token: pki.NewToken().Text()}})
	c.startAll()
	dir := filepath.Join(c.cfgs[0].StoreDir, "tls")
	check(t, os.RemoveAll(dir))
	c.eventually("the file of the credentials", func() error {
		_, err := os.Stat(filepath.Join(dir, "state"))
		return err
	})
	c.stop(0)
	c.start(0)
	c.awaitReady(0)
}
