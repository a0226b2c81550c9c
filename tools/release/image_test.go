package main

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	v1 "github.com/google/go-containerregistry/pkg/v1"
)

// TestImage runs the programs of the image as its user, without any file of this machine.
func TestImage(t *testing.T) {
	root := sandbox(t) + "/image"
	_, version := artifact(t, "current", "image.tar")
	config := unpackImage(t, "cairn:"+strings.ReplaceAll(version, "+", "_"), root)
	must(t, checkOutput(exec.Command("stat", "-c", "%u:%g", root+"/var/lib/cairn"), config.User))
	inside := func(args ...string) *exec.Cmd {
		cmd := exec.Command("nsenter", "--net="+root+".net", "chroot", "--userspec="+config.User, root)
		cmd.Args = append(cmd.Args, args...)
		return cmd
	}
	must(t, os.WriteFile(root+".net", nil, 0o600))
	run(t, exec.Command("unshare", "--net="+root+".net", "ip", "link", "set", "lo", "up"))
	mount(t, root+"/proc", "-t", "proc", "proc")
	must(t, checkOutput(inside("/usr/bin/cairn-kube", "--version"), version))
	cairn := config.Entrypoint[0]
	stop := start(t, inside(cairn, "start", "--store", "/var/lib/cairn", "--secure", "--bootstrap-expect", "1"))
	await(t, func() error {
		return checkOutput(inside(cairn, "user", "add", "app", "--role", "viewer", "--out", "-"), "KEY")
	})
	stop()
}

// unpackImage unpacks the named image of the current release into root, and returns its configuration. skopeo fails if
// the image has another name, or if a digest is wrong.
func unpackImage(t *testing.T, name, root string) v1.Config {
	archive, _ := artifact(t, "current", "image.tar")
	blobs := t.TempDir()
	run(t, exec.Command("skopeo", "--insecure-policy", "copy", "docker-archive:"+archive+":"+name, "dir:"+blobs))
	var manifest v1.Manifest
	must(t, json.Unmarshal(readFile(t, blobs+"/manifest.json"), &manifest))
	var image v1.ConfigFile
	must(t, json.Unmarshal(readFile(t, filepath.Join(blobs, manifest.Config.Digest.Hex)), &image))
	must(t, os.Mkdir(root, 0o755))
	run(t, exec.Command("tar", "-xf", filepath.Join(blobs, manifest.Layers[0].Digest.Hex), "-C", root))
	return image.Config
}
