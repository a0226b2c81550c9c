package main

import (
	"archive/tar"
	"context"
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
)

func newCert(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "cert",
		Short: "Create, list and revoke client certificates",
		Long: `Create, list and revoke client certificates. A certificate proves the name of a user, whose roles
decide what it may do. cairn user add creates a user together with its first certificate.`,
	}
	c.AddCommand(newCertCreate(e), newCertLs(e), newCertRevoke(e))
	return c
}

func newCertCreate(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "create USER",
		Short: "Create or renew the certificate of a user",
		Long: `Create a key and a certificate for a user, and write them to a directory, replacing earlier files:

  ca.crt, client.crt, client.key  for any TLS client
  env                             sets the variables of cairn and etcdctl in a shell; the directory may be moved

The key never leaves this machine. The user's earlier certificates stay valid.`,
		Example: `  cairn cert create app --out app
  . app/env && etcdctl get greeting`,
		Args: cobra.ExactArgs(1),
	}
	dir := addOutDirFlag(c)
	ttl := c.Flags().Duration("ttl", authn.UserLifetime, "the certificate expires after `DURATION`")
	c.ValidArgsFunction = completeCertificates(e, func(c *clusterpb.CertificateRecord) string { return c.User })
	action := func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error {
		record, err := issueCertificate(ctx, conn, args[0], *dir, e.Out, *ttl)
		if err != nil {
			return err
		}
		hasRole := func(u *clusterpb.UserInfo) bool { return u.Name == args[0] && len(u.Roles) > 0 }
		if noUserMatches(ctx, clusterpb.NewUsersClient(conn), hasRole) {
			fmt.Fprintf(e.Err,
				"warning: user %s has no role: give it one with cairn user grant %[1]s --role ROLE\n",
				args[0])
		}
		if *dir == toStdout {
			return nil
		}
		return out.certificates([]*clusterpb.CertificateRecord{record})
	}
	runWithConn(c, e, cli.ChangeTimeout, action)
	return c
}

// toStdout is the value of --out that writes a tar archive to standard output. That is the only way to get the files
// out of a container that has no shell.
const toStdout = "-"

func addOutDirFlag(c *cobra.Command) *string {
	dir := c.Flags().String("out", "", "write the files to `DIR`; with -, print only a tar archive of them (required)")
	_ = c.MarkFlagRequired("out") // the flag was just defined
	return dir
}

// issueCertificate creates a key, has the cluster sign it for a user, and writes a client's files to dir or stdout. A
// ttl of 0 selects the default lifetime.
func issueCertificate(
	ctx context.Context, conn *grpc.ClientConn, user, dir string, stdout io.Writer, ttl time.Duration,
) (*clusterpb.CertificateRecord, error) {
	key, err := pki.NewKey()
	if err != nil {
		return nil, err
	}
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return nil, err
	}
	private, err := pki.EncodeKey(key)
	if err != nil {
		return nil, err
	}
	filesDir := "."
	if dir != toStdout {
		if filesDir, err = filepath.Abs(dir); err != nil {
			return nil, err
		}
		if err := os.MkdirAll(filesDir, 0o700); err != nil {
			return nil, err
		}
	}
	resp, err := clusterpb.NewTrustClient(conn).IssueCertificate(ctx, &clusterpb.IssueCertificateRequest{
		User:      user,
		PublicKey: public,
		TtlMicros: ttl.Microseconds(),
	})
	if err != nil {
		return nil, err
	}
	files := map[string][]byte{
		client.CAFile:   pki.EncodeCertificates(resp.Authorities...),
		client.CertFile: pki.EncodeCertificates(resp.Chain...),
		client.KeyFile:  private,
		"env":           envFile(filesDir, resp.Addresses),
	}
	if dir == toStdout {
		return resp.Record, writeTar(stdout, files)
	}
	for name, data := range files {
		if err := platform.WriteFile(filepath.Join(filesDir, name), data, 0o600); err != nil {
			return nil, err
		}
	}
	return resp.Record, nil
}

// writeTar writes an archive of files that only their owner can read.
func writeTar(out io.Writer, files map[string][]byte) error {
	w := tar.NewWriter(out)
	for name, data := range files {
		header := &tar.Header{
			Name:    name,
			Size:    int64(len(data)),
			Mode:    0o600,
			ModTime: time.Now().Truncate(time.Second),
		}
		if err := w.WriteHeader(header); err != nil {
			return err
		}
		if _, err := w.Write(data); err != nil {
			return err
		}
	}
	return w.Close()
}

// envFile returns a script that sets the variables of cairn and etcdctl. In bash and zsh, the script looks for the
// certificates in its own directory. In other shells, it looks in dir.
func envFile(dir string, addresses []string) []byte {
	quote := func(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }
	first, _, _ := strings.Cut(strings.Join(addresses, ","), ",")
	return fmt.Appendf(nil, `export %[1]s=%[2]s
if [ -n "${BASH_VERSION-}${ZSH_VERSION-}" ]; then %[1]s=$(CDPATH= cd -- "$(dirname -- "${BASH_SOURCE:-$0}")" && pwd); fi
export %[3]s=%[4]s
export ETCDCTL_ENDPOINTS=%[5]s
export ETCDCTL_CACERT="$%[1]s/%[6]s" ETCDCTL_CERT="$%[1]s/%[7]s" ETCDCTL_KEY="$%[1]s/%[8]s"
`, cli.CertsEnv, quote(dir), cli.HostEnv, quote(first), quote("https://"+strings.Join(addresses, ",https://")),
		client.CAFile, client.CertFile, client.KeyFile)
}

func newCertLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short: "List the valid client certificates",
		Example: `  cairn cert ls
  cairn cert ls -o json | jq 'sort_by(.expires)[0]'`,
		Args: cobra.NoArgs,
	}
	runWithTrust(c, e, func(ctx context.Context, cl clusterpb.TrustClient, _ []string, out printer) error {
		resp, err := cl.ListCertificates(ctx, &clusterpb.ListCertificatesRequest{})
		if err != nil {
			return err
		}
		return out.certificates(resp.Certificates)
	})
	return c
}

func newCertRevoke(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "revoke SERIAL",
		Short: "Revoke a client certificate",
		Long: `Revoke a client certificate that the cluster's CA has signed, and close the connections that use it.
The user's other certificates stay valid. To lock out a certificate from your own CA (--client-ca), remove its
user.`,
		Example: `  cairn cert revoke 3c9e0d4f5b1a27e86d0c4b7a91f2e3d5c6b7a890`,
		Args:    cobra.ExactArgs(1),
	}
	c.ValidArgsFunction = completeCertificates(e, func(c *clusterpb.CertificateRecord) string {
		return c.Serial + "\t" + c.User
	})
	runWithTrust(c, e, func(ctx context.Context, cl clusterpb.TrustClient, args []string, out printer) error {
		// Also accept OpenSSL's format, which has colons, capitals and leading zeros.
		serial := strings.TrimLeft(strings.ToLower(strings.ReplaceAll(args[0], ":", "")), "0")
		resp, err := cl.RevokeCertificates(ctx, &clusterpb.RevokeCertificatesRequest{
			Which: &clusterpb.RevokeCertificatesRequest_Serial{Serial: serial},
		})
		if err != nil {
			return err
		}
		behind, note := out.nodesBehind(resp.Nodes)
		return out.Value(map[string]any{"revoked": serial, "nodes_behind": behind},
			"revoked certificate %s of user %s\n%s", serial, resp.Revoked[0].User, note)
	})
	return c
}

func completeCertificates(e cli.Env, value func(*clusterpb.CertificateRecord) string) cobra.CompletionFunc {
	return cli.ConnCompleter(e, func(ctx context.Context, conn *grpc.ClientConn) (values []string, err error) {
		resp, err := clusterpb.NewTrustClient(conn).ListCertificates(ctx, &clusterpb.ListCertificatesRequest{})
		for _, c := range resp.GetCertificates() {
			values = append(values, value(c))
		}
		return values, err
	})
}

// certificateView is the output for a client certificate. Scripts rely on its JSON: fields may only be added.
type certificateView struct {
	User      string `json:"user"`
	Serial    string `json:"serial"`
	Authority uint32 `json:"authority"`
	Expires   string `json:"expires"`
}

func (p printer) certificates(records []*clusterpb.CertificateRecord) error {
	views, rows := []certificateView{}, [][]string{{"USER", "SERIAL", "CA", "EXPIRES"}}
	for _, r := range records {
		v := certificateView{r.User, r.Serial, r.Authority, formatExpiry(r.ExpiresUnixMicros)}
		views = append(views, v)
		rows = append(rows, []string{v.User, v.Serial, strconv.Itoa(int(v.Authority)), v.Expires})
	}
	return p.Rows(views, rows)
}

// noUserMatches reports whether no user matches. If the users cannot be listed, it returns false, because callers use
// the result only to print a hint.
func noUserMatches(ctx context.Context, cl clusterpb.UsersClient, match func(*clusterpb.UserInfo) bool) bool {
	resp, err := cl.ListUsers(ctx, &clusterpb.ListUsersRequest{})
	return err == nil && !slices.ContainsFunc(resp.Users, match)
}
