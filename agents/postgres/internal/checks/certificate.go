package checks

import (
	"context"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard"
)

// verifyCertificate checks by a handshake that the server shows the newest certificate, and that this certificate has
// the wanted names.
func (w *Watcher) verifyCertificate(ctx context.Context, want *conf.Settings, v *shard.Verification) error {
	if want.TLS == conf.TLSOff || want.HasOwnCertificate() && w.local.Config().ServerCAFile == "" {
		return nil
	}
	served, err := w.local.Dialer().ServedCertificate(ctx)
	stored := w.local.Machine().Account.Certificate()
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case err != nil:
		v.Differences["tls"] = "(" + err.Error() + ")"
	case want.HasOwnCertificate():
	case stored == nil || !served.Equal(stored.Leaf):
		v.Differences["tls"] = "(" + w.local.Name() + " shows an earlier certificate)"
	case slices.ContainsFunc(want.Names, func(name string) bool { return !slices.Contains(served.DNSNames, name) }):
		v.Differences["names"] = "(the node has not sent a certificate with all of them)"
	}
	if v.Differences["tls"] != "" && !w.local.State().Paused { // a server that is starting misses a reload
		w.local.Server().Signal(syscall.SIGHUP)
	}
	return nil
}

// checkExpiry warns if the node has missed the renewal of the certificate.
func (w *Watcher) checkExpiry() {
	c := w.local.Machine().Account.Certificate()
	if c == nil || w.local.Settings().TLS() == conf.TLSOff || time.Until(c.Leaf.NotAfter) > expiryWarning {
		w.local.Warnings().Clear(local.TopicCertificate)
		return
	}
	w.local.Warnings().Setf(local.TopicCertificate,
		"the server's certificate is valid only until %s, and the node has "+
			"not renewed it: check the clock, and run cairn ca rotate --group %s",
		c.Leaf.NotAfter.UTC().Format(time.DateTime+" MST"), w.local.Config().Group)
}
