package e2e

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/dev/releasetest"
)

// release is a directory with data that a release has stored: either its directory in testdata/released, where
// README.md lists the files, or an unpacked archive.
type release struct {
	t      testing.TB
	folder string
}

const releasedDir = "../../../testdata/released"

func newRelease(t testing.TB, r releasetest.Release) release {
	return release{t, filepath.Join(releasedDir, r.Commit)}
}

// eachRelease runs a subtest for every release.
func eachRelease(t *testing.T, test func(t *testing.T, r release)) {
	t.Helper()
	for _, r := range releasetest.All() {
		t.Run(r.Commit, func(t *testing.T) { test(t, newRelease(t, r)) })
	}
}

// since reports whether r is the directory of the named release, or of a later one.
func (r release) since(name string) bool {
	return slices.ContainsFunc(releasetest.All(), func(other releasetest.Release) bool {
		return other.Commit == filepath.Base(r.folder) && other.Since(name)
	})
}

// until reports whether r is the directory of the named release, or of an earlier one.
func (r release) until(name string) bool {
	return slices.ContainsFunc(releasetest.All(), func(other releasetest.Release) bool {
		return other.Commit == filepath.Base(r.folder) && (other.Name == name || !other.Since(name))
	})
}

// hasSample reports whether the release must have a sample. It does not check the directory, so that a lost sample
// fails its test.
func (r release) hasSample(name string) bool {
	switch name {
	case "features.tar.gz":
		return r.since("0.2.0") && !r.since("0.4.0")
	case "governed.tar.gz":
		return r.since("0.3.0") && !r.since("0.4.0")
	case "planned.tar.gz", "attested.tar.gz":
		return r.since("0.4.0")
	case "rebuilt.tar.gz":
		return r.since("0.5.0") && r.until("0.8.0")
	case "applying.tar.gz", "fenced.tar.gz", "files/unsigned.backup":
		return r.since("0.6.0")
	case "undone.tar.gz":
		return r.since("0.7.0") && r.until("0.8.0")
	case "files/recover.json":
		return r.until("0.8.0")
	case "solo.tar.gz":
		return r.since("0.8.0")
	}
	return true
}

func (r release) file(name string) []byte {
	r.t.Helper()
	content, err := os.ReadFile(filepath.Join(r.folder, name))
	if err != nil {
		r.t.Fatal(err)
	}
	return content
}

func (r release) json(name string, into any) {
	r.t.Helper()
	if err := json.Unmarshal(r.file(name), into); err != nil {
		r.t.Fatalf("%s: %v", name, err)
	}
}

// unpack unpacks an archive into a folder of the test. It replaces @DIR@ in configurations with
// that folder.
func (r release) unpack(name string) (dir string) {
	r.t.Helper()
	dir = r.t.TempDir()
	unzipped, err := gzip.NewReader(bytes.NewReader(r.file(name)))
	if err == nil {
		err = untar(unzipped, dir)
	}
	if err != nil {
		r.t.Fatalf("%s: %v", name, err)
	}
	return dir
}

func untar(from io.Reader, dir string) error {
	archive := tar.NewReader(from)
	for {
		header, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		path := filepath.Join(dir, filepath.Clean("/"+header.Name))
		switch header.Typeflag {
		case tar.TypeDir:
			err = os.MkdirAll(path, 0o700)
		case tar.TypeReg:
			err = unpackFile(archive, path)
		}
		if err != nil {
			return err
		}
	}
}

func unpackFile(from io.Reader, path string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	content, err := io.ReadAll(from)
	if err != nil {
		return err
	}
	if filepath.Base(path) == "config.yaml" {
		content = bytes.ReplaceAll(content, []byte("@DIR@"), []byte(filepath.Dir(filepath.Dir(path))))
	}
	return os.WriteFile(path, content, 0o600)
}

// start starts the nodes in a folder of nodectl dev.
func (r release) start(dir string) *proctest.Cluster {
	r.t.Helper()
	p := &proctest.Cluster{T: r.t, Dir: dir}
	for _, suffix := range []string{"", ".pub"} {
		if err := os.Rename(p.Path("operator.pem"+suffix), p.Path("alice.pem"+suffix)); err != nil {
			r.t.Fatal(err)
		}
	}
	p.LoadKey()
	configs, err := filepath.Glob(p.Path("node-*/config.yaml"))
	if err != nil || len(configs) == 0 {
		r.t.Fatalf("no node in %s: %v", dir, err)
	}
	for _, file := range configs {
		content, err := os.ReadFile(file)
		if err != nil {
			r.t.Fatal(err)
		}
		settings, err := new(settings.Config).Parse(content)
		if err != nil {
			r.t.Fatal(err)
		}
		n := &proctest.Node{T: r.t, Name: settings["name"], Dir: filepath.Dir(file), Addr: settings["listen"], APIAddress: "unix:" + settings["socket"]}
		_, n.Seal, _ = strings.Cut(settings["seal-source"], ":")
		r.t.Cleanup(n.Kill)
		n.Start()
		p.Nodes = append(p.Nodes, n)
	}
	for _, n := range p.Nodes {
		n.AwaitUnsealed()
	}
	return p
}
