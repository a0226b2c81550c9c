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

// checkRenewal warns if the agent cannot store a new certificate, or if the node has missed the renewal.
func (w *Watcher) checkRenewal() {
	account, cfg := w.local.Machine().Account, w.local.Config()
	c, failure := account.Certificate(), account.StoreFailure()
	switch {
	case w.local.Settings().TLS() == conf.TLSOff:
		w.local.Warnings().Clear(local.TopicCertificate)
	case failure != nil:
		w.local.Warnings().Set(local.TopicCertificate,
			"the agent cannot store the certificates that the node has sent: "+w.local.DescribeWriteError(failure))
	case c != nil && time.Until(c.Leaf.NotAfter) <= expiryWarning:
		w.local.Warnings().Setf(local.TopicCertificate,
			"the server's certificate is valid only until %s, and the node has sent no newer one: "+
				"if the node is running, run cairn ca rotate --group %s",
			c.Leaf.NotAfter.UTC().Format(time.DateTime+" MST"), cfg.Group)
	default:
		w.local.Warnings().Clear(local.TopicCertificate)
	}
}
