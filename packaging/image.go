package main

import (
	"bytes"
	"crypto/sha256"
	"debug/buildinfo"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"time"
)

// This file writes a container image in the Open Container Initiative (OCI) format, without a container engine.
// An OCI layout stores files ("blobs", unrelated to wrapped keys) under their digests. Its index refers to the image
// manifest, which refers to the configuration and to the single layer, a tar archive of the root file system.

const (
	// imageHost starts the image's name, so that a container engine does not pull a missing image from a registry.
	imageHost = "localhost/"
	imageUser = 7400 // the user and group ID
	// imageVolume is the parent of the data directory, because the root of a volume often has the wrong owner or
	// mode.
	imageVolume = "/var/lib/keycustodian"
	ociType     = "application/vnd.oci.image."
)

// imageConfig is the configuration of an OCI image.
type imageConfig struct {
	Created      time.Time `json:"created"`
	Architecture string    `json:"architecture"`
	OS           string    `json:"os"`
	Run          struct {
		User                 string
		Entrypoint, Cmd, Env []string
		Volumes              map[string]struct{}
		Labels               map[string]string
		Healthcheck          struct{ Test []string } // Docker's extension
	} `json:"config"`
	Root struct {
		Type    string   `json:"type"`
		DiffIDs []string `json:"diff_ids"`
	} `json:"rootfs"`
}

// descriptor refers to a blob of an OCI layout.
type descriptor struct {
	MediaType   string            `json:"mediaType"`
	Digest      string            `json:"digest"`
	Size        int               `json:"size"`
	Annotations map[string]string `json:"annotations,omitempty"`
}

func (d descriptor) path() string { return "blobs/" + strings.Replace(d.Digest, ":", "/", 1) }

func digest(content []byte) string { return fmt.Sprintf("sha256:%x", sha256.Sum256(content)) }

// manifest is an OCI image manifest or, if Manifests is set, an OCI image index.
type manifest struct {
	SchemaVersion int          `json:"schemaVersion"`
	MediaType     string       `json:"mediaType"`
	Config        descriptor   `json:"config,omitzero"`
	Layers        []descriptor `json:"layers,omitempty"`
	Manifests     []descriptor `json:"manifests,omitempty"`
}

// dockerManifest is the manifest for versions of docker load that do not support OCI layouts.
type dockerManifest struct {
	Config           string
	RepoTags, Layers []string
}

func encode[T imageConfig | manifest | []dockerManifest](document T) []byte {
	content, _ := json.Marshal(document) // Marshal cannot fail for these types.
	return content
}

// writeImage writes the container image for the build's nodectl to the directory out. The binary determines the
// variant, because it may be prebuilt.
func (b *build) writeImage(out string) error {
	info, err := buildinfo.ReadFile(b.program("nodectl"))
	if err == nil && slices.Contains(info.Settings, debug.BuildSetting{Key: "-tags", Value: "pkcs11"}) {
		return b.writeHardwareImage(out)
	}
	return b.writeImageArchive(filepath.Join(out, b.fileName()+".image.tar"), nil /* libraries */)
}

// writeHardwareImage writes the image with the hardware drivers and their libraries, and an SBOM that includes those
// libraries. The name of the archive must not end in ".image.tar", because published commands select the image without
// drivers by patterns such as keycustodian-*-linux-amd64.image.tar.
func (b *build) writeHardwareImage(out string) error {
	if _, err := exec.LookPath("dpkg-query"); err != nil {
		fmt.Fprintf(os.Stderr, "packaging: skipped the image with the hardware drivers for %s: "+
			"it requires libraries from Debian packages, and this machine has no dpkg-query\n", b.arch)
		return nil
	}
	var packages []*part
	for _, name := range slices.Sorted(maps.Keys(libraryPackages)) {
		p, err := debianPart(name, b.arch)
		if err != nil {
			return err
		}
		packages = append(packages, p)
	}
	libraries, err := sharedLibraries(b.program("nodectl"), packages)
	if err != nil {
		return err
	}

	image := *b
	image.name, image.parts = "keycustodian-hardware", slices.Concat(b.parts, packages)
	base := filepath.Join(out, image.fileName()+".oci")
	if err := image.writeSBOM(base + ".cdx.json"); err != nil {
		return err
	}
	return image.writeImageArchive(base+".tar", libraries)
}

// writeImageArchive writes a container image as an archive that is both an OCI layout and an input of docker load.
func (b *build) writeImageArchive(path string, libraries []file) error {
	contents, err := b.imageContents()
	if err != nil {
		return err
	}
	contents = append(contents, libraries...)
	// The configuration needs the digest of the uncompressed layer, and the manifest that of the compressed one.
	var layer, packed bytes.Buffer
	packer := b.compressor(&packed)
	if err := errors.Join(b.writeTar(io.MultiWriter(&layer, packer), "", contents), packer.Close()); err != nil {
		return err
	}

	all := directories("blobs", "blobs/sha256")
	addBlob := func(mediaType string, content []byte) descriptor {
		d := descriptor{MediaType: mediaType, Digest: digest(content), Size: len(content)}
		all = append(all, file{d.path(), content, 0o644})
		return d
	}
	image := manifest{
		SchemaVersion: 2, MediaType: ociType + "manifest.v1+json",
		Config: addBlob(ociType+"config.v1+json", encode(b.imageConfig(digest(layer.Bytes())))),
		Layers: []descriptor{addBlob(ociType+"layer.v1.tar+gzip", packed.Bytes())},
	}

	tag := strings.NewReplacer("~", "-", "+", "_").Replace(b.version) // A tag cannot contain "~" or "+".
	name := imageHost + b.name + ":" + tag
	tagged := addBlob(image.MediaType, encode(image))
	tagged.Annotations = map[string]string{"org.opencontainers.image.ref.name": tag, "io.containerd.image.name": name}
	index := manifest{SchemaVersion: 2, MediaType: ociType + "index.v1+json", Manifests: []descriptor{tagged}}
	docker := []dockerManifest{{image.Config.path(), []string{name}, []string{image.Layers[0].path()}}}
	all = append(all,
		file{"index.json", encode(index), 0o644},
		file{"manifest.json", encode(docker), 0o644},
		file{"oci-layout", []byte(`{"imageLayoutVersion":"1.0.0"}`), 0o644})
	return createFile(path, func(w io.Writer) error { return b.writeTar(w, "", all) })
}

// imageConfig returns the image's configuration. layerDigest is the digest of the uncompressed layer.
func (b *build) imageConfig(layerDigest string) imageConfig {
	c := imageConfig{Created: b.time.UTC(), Architecture: b.arch, OS: b.system}
	c.Root.Type, c.Root.DiffIDs = "layers", []string{layerDigest}
	c.Run.User = fmt.Sprintf("%d:%[1]d", imageUser) // Kubernetes' runAsNonRoot needs a number
	c.Run.Entrypoint, c.Run.Cmd = []string{"nodectl"}, []string{"run"}
	c.Run.Env = []string{
		"PATH=/usr/bin",
		"KEYCUSTODIAN_DIR=" + imageVolume + "/data",
		"KEYCUSTODIAN_HEALTH_LISTEN=:7402",
		"NODECTL_ADDR=unix:" + imageVolume + "/data/socket",
	}
	c.Run.Volumes = map[string]struct{}{imageVolume: {}}
	c.Run.Labels = map[string]string{
		"org.opencontainers.image.source":   homepage,
		"org.opencontainers.image.version":  b.version,
		"org.opencontainers.image.licenses": licenceOf(b.parts),
	}
	// A sealed node passes this check on purpose, because some orchestrators restart an unhealthy container.
	c.Run.Healthcheck.Test = []string{"CMD", "nodectl", "cluster", "status"}
	return c
}

// imageContents returns the root file system: nodectl, its user account, the licences and the mount points.
func (b *build) imageContents() ([]file, error) {
	all := directories("etc", "usr", "usr/bin", "usr/share", "usr/share/doc", "usr/share/doc/"+b.name,
		"var", "var/backups", "var/lib", "var/log")
	for _, parent := range []string{"var/backups/", "var/lib/", "var/log/"} {
		all = append(all, file{parent + "keycustodian", nil, nodeDirMode})
	}
	all = append(all,
		file{"etc/group", fmt.Appendf(nil, "keycustodian:x:%d:\n", imageUser), 0o644},
		file{"etc/passwd", fmt.Appendf(nil, "keycustodian:x:%d:%[1]d::%s:\n", imageUser, imageVolume), 0o644})
	packaged, err := b.contents(noGeneratedFiles, "tar")
	for _, f := range packaged {
		if slices.Contains([]string{"bin/nodectl", b.doc("LICENSE"), b.doc("NOTICE"), b.doc(noticesFile)}, f.path) {
			all = append(all, file{"usr/" + f.path, f.content, f.mode})
		}
	}
	return all, err
}

// nodeDirMode is the mode of the node's directories. writeTar assigns entries with this mode to imageUser, and all
// others to root.
const nodeDirMode = os.ModeDir | 0o700

func directories(paths ...string) (all []file) {
	for _, path := range paths {
		all = append(all, file{path, nil, os.ModeDir | 0o755})
	}
	return all
}
