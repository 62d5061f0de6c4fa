package main

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/fstest"

	cdx "github.com/CycloneDX/cyclonedx-go"
)

// realParts returns the parts of the hardware package, which has the most.
var realParts = sync.OnceValues(func() ([]*part, error) {
	b := builds()[1]
	err := b.findParts()
	return b.parts, err
})

func mustRealParts(t *testing.T) []*part {
	t.Helper()
	parts, err := realParts()
	if err != nil {
		t.Fatal(err)
	}
	return parts
}

func fileOf(t *testing.T, module, name string) string {
	t.Helper()
	parts := mustRealParts(t)
	i := slices.IndexFunc(parts, func(p *part) bool { return p.path == module })
	if i < 0 {
		t.Fatalf("%s is not among the parts", module)
	}
	content, err := os.ReadFile(filepath.Join(parts[i].dir, name))
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

// Every kind of package has the licences of modules, of their subfolders, of single files, and of Go.
func TestPackagesHaveTheLicences(t *testing.T) {
	b := build{name: "keycustodian", system: "linux", dir: t.TempDir(), parts: mustRealParts(t)}
	for _, where := range [][2]string{{"deb", "copyright"}, {"deb", noticesFile}, {"rpm", noticesFile}, {"tar", noticesFile}} {
		all, err := b.contents("", where[0])
		i := slices.IndexFunc(all, func(f file) bool { return f.path == b.doc(where[1]) })
		if err != nil || i < 0 {
			t.Fatalf("no %s: %v", where, err)
		}
		for _, want := range []string{
			fileOf(t, standardLibrary, "LICENSE"), fileOf(t, standardLibrary, "PATENTS"), fileOf(t, "github.com/miekg/pkcs11", "LICENSE"),
			fileOf(t, "github.com/hashicorp/vault", "shamir/LICENSE"), fileOf(t, "github.com/prometheus/client_golang", "NOTICE"),
			fileOf(t, "github.com/prometheus/client_golang", "internal/github.com/golang/gddo/LICENSE"),
			"Takatoshi Nakagawa", // in a comment of age's bech32.go
			"at https://github.com/hashicorp/raft-boltdb, and by",
		} {
			if !bytes.Contains(all[i].content, []byte(strings.TrimSpace(want))) {
				t.Errorf("%s lacks %.80q", where, want)
			}
		}
		for _, unused := range []string{"Licensed Work", "BoringSSL"} {
			if bytes.Contains(all[i].content, []byte(unused)) {
				t.Errorf("%s has the licence of something that is not linked in: %q", where, unused)
			}
		}
	}
}

// The SBOM has a licence for each module. It and NOTICE say the same of Vault.
func TestSBOMHasLicences(t *testing.T) {
	b := build{name: "keycustodian", system: "linux", dir: t.TempDir(), parts: mustRealParts(t)}
	if err := os.WriteFile(b.program("nodectl"), goProgram(t), 0o755); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "sbom")
	if err := b.writeSBOM(path); err != nil {
		t.Fatal(err)
	}
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	var bom cdx.BOM
	if err := cdx.NewBOMDecoder(bytes.NewReader(content), cdx.BOMFileFormatJSON).Decode(&bom); err != nil {
		t.Fatal(err)
	}
	var partly []string
	for _, c := range *bom.Components {
		if c.Licenses == nil || len(*c.Licenses) == 0 {
			t.Fatalf("%s has no licence", c.Name)
		}
		if _, subpath, ok := strings.Cut(c.PackageURL, "#"); ok {
			partly = append(partly, c.Name, subpath, c.Description)
		}
	}
	want := []string{"github.com/hashicorp/vault", "shamir", "Of this module only shamir (MPL-2.0) is used, which has a licence of its own."}
	if !slices.Equal(partly, want) {
		t.Errorf("used in part: %q, want %q", partly, want)
	}
	notice, err := os.ReadFile(filepath.Join(root, "NOTICE"))
	if err != nil || !bytes.Contains(notice, []byte(noticesFile)) || !bytes.Contains(notice, []byte(want[0]+" only the package `shamir`")) {
		t.Errorf("NOTICE does not agree: %v\n%s", err, notice)
	}
}

// A program embeds its folder static, and imports example.com/lib/sub.
func TestLicencesThatFailTheBuild(t *testing.T) {
	mit, business := fileOf(t, "github.com/hashicorp/go-hclog", "LICENSE"), fileOf(t, "github.com/hashicorp/vault", "LICENSE")
	type files = map[string]string
	for name, test := range map[string]struct {
		files        files
		fails, gives string
	}{
		"allowed":              {files: files{"lib/LICENSE": mit}, gives: "example.com/lib"},
		"an unused folder":     {files: files{"lib/LICENSE": mit, "lib/other/LICENSE": business}, gives: "---- LICENSE"},
		"a folder of its own":  {files: files{"lib/COPYING": business, "lib/sub/LICENSE": mit}, gives: "only sub (MIT)"},
		"missing":              {files: files{}, fails: "no licence file"},
		"unknown":              {files: files{"lib/LICENSE": business}, fails: "LICENSE contains an unknown licence"},
		"unknown in a folder":  {files: files{"lib/LICENSE": mit, "lib/sub/LICENSE.md": business}, fails: "sub/LICENSE.md contains an unknown"},
		"a further condition":  {files: files{"lib/LICENSE": mit + "\nNot for sale.\n"}, fails: "Not for sale."},
		"not allowed":          {files: files{"lib/LICENSE": "https://www.gnu.org/licenses/agpl.txt"}, fails: "not allowed"},
		"not allowed in a tag": {files: files{"lib/LICENSE": mit, "lib/sub/a.go": "// SPDX-License-Identifier: BUSL-1.1\npackage sub"}, fails: "BUSL-1.1"},
		"embedded without":     {files: files{"lib/LICENSE": mit, "static/a/a.js": "/*! Copyright 2020 Others */"}, fails: "static/a/a.js is embedded"},
		"embedded with its licence": {
			files: files{"lib/LICENSE": mit, "static/a/a.js": "/*! Copyright 2020 Others */", "static/a/LICENSE": mit}, gives: "---- static/a/LICENSE",
		},
	} {
		t.Run(name, func(t *testing.T) {
			parts, err := partsOfExample(t, test.files)
			if (err == nil) != (test.fails == "") || err != nil && !strings.Contains(err.Error(), test.fails) {
				t.Fatalf("%v, want %q", err, test.fails)
			}
			if text := notices(parts, nil); !bytes.Contains(text, []byte(test.gives)) {
				t.Errorf("%q is not in\n%s", test.gives, text)
			}
		})
	}
}

func partsOfExample(t *testing.T, more map[string]string) ([]*part, error) {
	tree := fstest.MapFS{
		"go.mod":         {Data: []byte("module example.com/program\ngo 1.27\nrequire example.com/lib v1.0.0\nreplace example.com/lib => ./lib\n")},
		"program.go":     {Data: []byte("package program\nimport (\"embed\"; _ \"example.com/lib/sub\")\n//go:embed static\nvar static embed.FS\n")},
		"static/own.js":  {},
		"lib/go.mod":     {Data: []byte("module example.com/lib\n")},
		"lib/sub/sub.go": {Data: []byte("package sub\n")},
	}
	for name, content := range more {
		tree[name] = &fstest.MapFile{Data: []byte(content)}
	}
	dir := t.TempDir()
	if err := os.CopyFS(dir, tree); err != nil {
		t.Fatal(err)
	}
	return linkedParts(func(args ...string) *exec.Cmd {
		cmd := exec.Command("go", args...)
		cmd.Dir = dir
		return cmd
	}, ".")
}
