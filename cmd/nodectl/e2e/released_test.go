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
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
)

// release is a released version whose data and commands must work with this one. folder is its
// folder in testdata/released, where README.md lists the files.
type release struct {
	t      testing.TB
	folder string
}

const releasedDir = "../../../testdata/released"

// eachRelease runs a test for every recorded version.
func eachRelease(t *testing.T, test func(t *testing.T, r release)) {
	t.Helper()
	lists, err := filepath.Glob("../../../testdata/released/*/api.txt")
	if err != nil || len(lists) == 0 {
		t.Fatalf("no released version is recorded: %v", err)
	}
	for _, list := range lists {
		folder := filepath.Dir(list)
		t.Run(filepath.Base(folder), func(t *testing.T) { test(t, release{t, folder}) })
	}
}

func (r release) file(name string) []byte {
	r.t.Helper()
	content, err := os.ReadFile(filepath.Join(r.folder, name))
	if err != nil {
		r.t.Fatal(err)
	}
	return content
}

// offers reports whether the release has a command.
func (r release) offers(command string) bool {
	return bytes.Contains(r.file("commands.txt"), []byte("command "+command+" "))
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
