package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/node/security/pki"
)

func TestStatusAnnouncesExpiryOfCertificates(t *testing.T) {
	const day = 24 * time.Hour
	dir, issued := t.TempDir(), time.Now().Add(-365*day)
	ca, err := pki.NewAuthority(1 /* cluster */, 1 /* number */, issued)
	mustDo(t, err)
	key, err := pki.NewKey()
	mustDo(t, err)
	encodedKey, err := pki.EncodeKey(key)
	mustDo(t, err)
	write := func(name string, content []byte) string {
		mustDo(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
		return filepath.Join(dir, name)
	}
	writeCertificate := func(left time.Duration) string {
		leaf, err := ca.Sign(pki.NodeTemplate(1, 1, []string{"127.0.0.1"}, issued, 365*day+left), key.Public())
		mustDo(t, err)
		return write("crt", pki.EncodeCertificates(leaf))
	}
	addr := freeAddrs(t, 1)[0]
	p := newProc(t, "db1", addr, "--name", "db1", "--join", addr, "--bootstrap-expect", "1",
		"--cert", writeCertificate(-day), "--key", write("key", encodedKey),
		"--client-ca", write("ca", pki.EncodeCertificates(ca.Certificate.Raw)))
	p.start()
	await := func(pattern, command string) {
		t.Helper()
		eventually(t, time.Minute, func() error {
			out, err := run(time.Minute, strings.Fields(command)...)
			if err == nil && !regexp.MustCompile(pattern).MatchString(out) {
				err = fmt.Errorf("cairn %s: got\n%s\nwant %q", command, out, pattern)
			}
			return err
		})
	}
	local := " --host " + p.store
	await("PROBLEM: db1: the certificate in --cert expired on", "status"+local)
	writeCertificate(29 * day)
	await("PROBLEM: db1: the certificate in --cert expires on", "status"+local)
	writeCertificate(31 * day)
	await("No problems found", "status"+local)

	await("", "user add app --role viewer --out "+dir+"/new"+local)
	await("", "cert create app --ttl 240h --out "+dir+"/old"+local)
	await("No problems found", "status"+local) // the certificate is not in use
	await("with which user app connects, expires on", "status --host "+addr+" --certs "+dir+"/old")
	await("with which user app connects, expires on", "status"+local)
	await("No problems found", "status --host "+addr+" --certs "+dir+"/new")
}
