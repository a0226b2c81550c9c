package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/node"
)

func TestHostAcceptsRelativeStore(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, dir := range []string{"store", "db1", "db1:7400"} {
		if err := os.Mkdir(dir, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	for _, dir := range []string{"store", "db1:7400"} {
		if err := os.WriteFile(filepath.Join(dir, node.AdminSocket), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for address, want := range map[string]bool{
		"/var/lib/cairn":  true,
		"./data":          true,
		"data/cairn":      true,
		"store":           true,
		"db1":             false, // a host without its port
		"db1:7400":        false,
		"http://db1:7400": false,
		"":                false,
	} {
		if got := (&hostFlag{address: address}).isStore(); got != want {
			t.Errorf("--host %q is a store: got %v, want %v", address, got, want)
		}
	}
}
