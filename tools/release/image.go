package main

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path"

	"github.com/opencontainers/go-digest"
	"github.com/opencontainers/image-spec/specs-go"
	oci "github.com/opencontainers/image-spec/specs-go/v1"
)

// imageUser is the user and group of the container. Images without a distribution use this number by convention.
const imageUser = 65532

// writeImage writes the container image, as an OCI archive that is also an archive of docker save. It has no agents, because it has no databases.
func (t *target) writeImage() error {
	layer, err := tree{
		"usr/bin/cairn":                 {data: t.binaries["cairn"], mode: 0o755},
		"usr/share/doc/cairn/copyright": {data: t.licences, mode: 0o644},
		"var/lib/cairn":                 {mode: fs.ModeDir | 0o700, owner: imageUser}, // a new volume inherits the owner
		"tmp":                           {mode: fs.ModeDir | 0o700, owner: imageUser},
	}.tar(t.date)
	if err != nil {
		return err
	}

	archive := tree{}
	blobPath := func(d oci.Descriptor) string { return path.Join(oci.ImageBlobsDir, "sha256", d.Digest.Encoded()) }
	addBlob := func(mediaType string, data []byte) oci.Descriptor {
		d := oci.Descriptor{MediaType: mediaType, Digest: digest.FromBytes(data), Size: int64(len(data))}
		archive[blobPath(d)] = file{data: data, mode: 0o644}
		return d
	}
	schema, platform, name := specs.Versioned{SchemaVersion: 2}, oci.Platform{OS: "linux", Architecture: t.arch}, "cairn:"+t.version
	config := addBlob(oci.MediaTypeImageConfig, encode(oci.Image{
		Created: &t.date, Platform: platform, Config: t.imageConfig(), RootFS: oci.RootFS{Type: "layers", DiffIDs: []digest.Digest{digest.FromBytes(layer)}},
	}))
	content := addBlob(oci.MediaTypeImageLayerGzip, compress(layer))
	manifest := addBlob(oci.MediaTypeImageManifest, encode(oci.Manifest{
		Versioned: schema, MediaType: oci.MediaTypeImageManifest, Config: config, Layers: []oci.Descriptor{content},
	}))
	manifest.Platform = &platform
	manifest.Annotations = map[string]string{oci.AnnotationRefName: name, "io.containerd.image.name": "docker.io/library/" + name}
	for index, v := range map[string]any{
		oci.ImageLayoutFile: oci.ImageLayout{Version: oci.ImageLayoutVersion},
		oci.ImageIndexFile:  oci.Index{Versioned: schema, MediaType: oci.MediaTypeImageIndex, Manifests: []oci.Descriptor{manifest}},
		"manifest.json":     []map[string]any{{"Config": blobPath(config), "RepoTags": []string{name}, "Layers": []string{blobPath(content)}}}, // Docker's
	} {
		archive[index] = file{data: encode(v), mode: 0o644}
	}
	data, err := archive.tar(t.date)
	if err != nil {
		return err
	}
	return os.WriteFile(t.path("oci.tar"), data, 0o644)
}

func (t *target) imageConfig() oci.ImageConfig {
	return oci.ImageConfig{
		Entrypoint:   []string{"/usr/bin/cairn"},
		Env:          []string{"PATH=/usr/bin"},
		User:         fmt.Sprintf("%d:%[1]d", imageUser),
		ExposedPorts: map[string]struct{}{"7400/tcp": {}},
		Labels: map[string]string{
			oci.AnnotationTitle: "Cairn", oci.AnnotationVersion: t.version, oci.AnnotationRevision: t.commit, oci.AnnotationSource: homepage,
			oci.AnnotationLicenses: "Apache-2.0",
		},
	}
}

func encode(v any) []byte {
	data, _ := json.Marshal(v) // plain structures and maps
	return data
}
