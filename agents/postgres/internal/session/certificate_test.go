package session

import (
	"os"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
)

func TestReceiverHasCertificateOnlyForItsPrimary(t *testing.T) {
	d := &Dialer{Cfg: &conf.Config{}, Account: &Account{}, Dir: t.TempDir()}
	d.Account.certificate.Store(&Certificate{text: "first"})
	for _, admitted := range []string{"db1:5432", "db2:5432", ""} {
		if err := d.AdmitReceiver(admitted); err != nil {
			t.Fatal(err)
		}
		d.Account.certificate.Store(&Certificate{text: "renewed for " + admitted})
		if err := d.RefreshReceiver(); err != nil {
			t.Fatal(err)
		}
		for _, primary := range []string{"db1:5432", "db2:5432"} {
			text, err := os.ReadFile(d.receiverFile(primary))
			if primary == admitted && string(text) != "renewed for "+admitted || primary != admitted && err == nil {
				t.Errorf("after admitting %q, the file for %s has %q", admitted, primary, text)
			}
		}
	}
}
