package main

import (
	"errors"
	"fmt"
	"os"

	"filippo.io/age"
	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

func newSnapshotKeygen(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "keygen FILE",
		Short: "Create a key for complete snapshots",
		Long: `Write a new private key to FILE, and print its public key. The cluster needs only the public key. Keep
FILE away from the cluster's machines: it opens all secrets in a snapshot, and a restore is impossible without
it. A post-quantum key from age-keygen works too.`,
		Example: `  cairn policy set snapshots=@hourly snapshot_recipients=$(cairn snapshot keygen snapshot.key)`,
		Args:    cobra.ExactArgs(1),
	}
	output := addOutputFlag(c)
	c.RunE = func(_ *cobra.Command, args []string) error {
		out, err := output.printer(e)
		if err != nil {
			return err
		}
		key, err := age.GenerateHybridIdentity()
		if err != nil {
			return err
		}
		f, err := os.OpenFile(args[0], os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
		if err != nil {
			return err
		}
		_, err = fmt.Fprintf(f, "# public key: %s\n%s\n", key.Recipient(), key)
		if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
			return err
		}
		return out.Value(map[string]any{"file": args[0], "recipient": key.Recipient().String()},
			"%s\n", key.Recipient())
	}
	return c
}

// identityFlag is the flag --identity.
type identityFlag struct{ path string }

func addIdentityFlag(c *cobra.Command) *identityFlag {
	f := &identityFlag{}
	c.Flags().StringVar(&f.path, "identity", "", "decrypt a complete snapshot with the private key in `FILE`")
	return f
}

// read returns the private keys in the file, or none if the flag is not set.
func (f *identityFlag) read() ([]age.Identity, error) {
	if f.path == "" {
		return nil, nil
	}
	file, err := os.Open(f.path)
	if err != nil {
		return nil, fmt.Errorf("--identity: %w", err)
	}
	defer file.Close()
	keys, err := age.ParseIdentities(file)
	if err != nil {
		return nil, fmt.Errorf("--identity %s: %w", f.path, err)
	}
	return keys, nil
}
