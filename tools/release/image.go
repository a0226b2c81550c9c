package main

import (
	"archive/tar"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
)

// imageUser is the user and group of the container. Distroless images use this number by convention.
const imageUser = 65532

// writeImage writes the container image in the format of docker save. The image omits the agents, because it does not
// contain the databases that they manage. It has cairn-kube for the Helm chart.
func (t *target) writeImage(w io.Writer) error {
	writableDir := &file{Mode: fs.ModeDir | 0o700, Sys: &tar.Header{Uid: imageUser, Gid: imageUser}}
	files := tree{
		"usr/bin/cairn":                 {Data: t.binaries["cairn"], Mode: 0o755},
		"usr/bin/cairn-kube":            {Data: t.binaries["cairn-kube"], Mode: 0o755},
		"usr/share/doc/cairn/copyright": {Data: t.licences, Mode: 0o644},
		"var/lib/cairn":                 writableDir, // a new volume inherits the owner
		"tmp":                           writableDir,
	}
	layerPath := filepath.Join(t.dir, "layer.tar.gz")
	if err := createFile(layerPath, files.withDate(t.date).writeTarGzip); err != nil {
		return err
	}
	layer, err := tarball.LayerFromFile(layerPath)
	if err != nil {
		return err
	}
	image, err := mutate.ConfigFile(empty.Image, t.imageConfig())
	if err != nil {
		return err
	}
	if image, err = mutate.AppendLayers(image, layer); err != nil {
		return err
	}
	tag, err := name.NewTag("cairn:" + strings.ReplaceAll(t.version, "+", "_")) // a tag cannot contain a plus sign
	if err != nil {
		return err
	}
	return tarball.Write(tag, image, w)
}

func (t *target) imageConfig() *v1.ConfigFile {
	return &v1.ConfigFile{
		OS:           t.os,
		Architecture: t.arch,
		Created:      v1.Time{Time: t.date},
		RootFS:       v1.RootFS{Type: "layers"},
		Config: v1.Config{
			Entrypoint:   []string{"/usr/bin/cairn"},
			Env:          []string{"PATH=/usr/bin"},
			User:         fmt.Sprintf("%d:%d", imageUser, imageUser),
			ExposedPorts: map[string]struct{}{"7400/tcp": {}},
			Labels: map[string]string{
				"org.opencontainers.image.title":    "Cairn",
				"org.opencontainers.image.version":  t.version,
				"org.opencontainers.image.revision": t.commit,
				"org.opencontainers.image.source":   "https://github.com/cairndb/cairn",
				"org.opencontainers.image.licenses": "Apache-2.0",
			},
		},
	}
}
