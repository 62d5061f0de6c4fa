package main

import (
	"bytes"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/mod/semver"
)

// The same programs make the same files, whenever and in whatever folder that happens.
func TestPackagesAreReproducible(t *testing.T) {
	var first map[string][]byte
	for range 2 {
		b := build{name: "keycustodian", system: "linux", arch: "amd64", dir: t.TempDir(), version: "1.2.3", time: time.Unix(1_800_000_000, 0)}
		b.parts = mustRealParts(t)
		if err := os.WriteFile(b.program("nodectl"), goProgram(t), 0o755); err != nil {
			t.Fatal(err)
		}
		out := t.TempDir()
		if err := b.pack(out, standInManual(t)); err != nil {
			t.Fatal(err)
		}
		if err := writeSums(out); err != nil {
			t.Fatal(err)
		}
		files, err := filepath.Glob(filepath.Join(out, "*"))
		if err != nil || len(files) != 6 { // deb, rpm, tar.gz, image, modules, sums
			t.Fatalf("%q, %v", files, err)
		}
		made := map[string][]byte{}
		for _, path := range files {
			if made[filepath.Base(path)], err = os.ReadFile(path); err != nil {
				t.Fatal(err)
			}
		}
		for name, content := range first {
			if !bytes.Equal(content, made[name]) {
				t.Errorf("%s is not the same the second time", name)
			}
		}
		first = made
	}
}

// goProgram returns this test's program, which has the list of modules that any Go program has.
func goProgram(t *testing.T) []byte {
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	content, err := os.ReadFile(self)
	if err != nil {
		t.Fatal(err)
	}
	return content
}

// Every version is newer for dpkg than those before it, also than those from before releases had names.
func TestVersionsAreInOrder(t *testing.T) {
	content, err := os.ReadFile(filepath.Join(root, releaseFile))
	release := strings.TrimSpace(string(content))
	if err != nil || !semver.IsValid("v"+release) {
		t.Fatalf("the release is called %q: %v", release, err)
	}
	day := func(n int) time.Time { return time.Date(2027, 1, n, 0, 0, 0, 0, time.UTC) }
	const unnamed = "0.0.0~20991231235959.ffffffffffff+dirty"
	for _, versions := range [][]string{
		{unnamed, "0.2.0", packageVersion(release, day(1), "0123456789abcdef", false)},
		{
			packageVersion("0.3.0-dev", day(9), "ffffffffffff", false), packageVersion("0.3.0-dev", day(10), "0123456789ab", false),
			packageVersion("0.3.0-dev", day(10), "0123456789ab", true), packageVersion("0.3.0-rc.1", day(3), "0123456789ab", false),
			packageVersion("0.3.0", day(2), "0123456789ab", false), packageVersion("0.3.1-dev", day(1), "0123456789ab", false),
			packageVersion("0.10.0", day(1), "0123456789ab", false),
		},
	} {
		for i, version := range versions[1:] {
			if out, err := exec.Command("dpkg", "--compare-versions", versions[i]+"-1", "lt", version+"-1").CombinedOutput(); err != nil || len(out) > 0 {
				t.Errorf("%s is not newer than %s: %v %s", version, versions[i], err, out)
			}
		}
	}
}

// A package has every page and image that its README and manual link to. It lacks the source code.
func TestManualIsComplete(t *testing.T) {
	b := build{name: "keycustodian", dir: t.TempDir()}
	all, err := b.contents("", "deb")
	if err != nil {
		t.Fatal(err)
	}
	const doc = "share/doc/keycustodian/"
	has := func(name string) bool {
		return slices.ContainsFunc(all, func(f file) bool { return f.path == name || strings.HasPrefix(f.path, name+"/") })
	}
	for _, name := range []string{"README.md", "docs/getting-started/install.md", "docs/tasks/console.png", "examples/config.yaml"} {
		if !has(doc + name) {
			t.Errorf("it lacks %s", name)
		}
	}
	link := regexp.MustCompile(`\]\(([^):#]+)[)#]`)
	code := regexp.MustCompile("(?ms)^```go\n.*?^```$") // a generic function looks like a link
	for _, f := range all {
		if path.Ext(f.path) != ".md" {
			continue
		}
		for _, match := range link.FindAllSubmatch(code.ReplaceAll(f.content, nil), -1) {
			target := path.Join(path.Dir(f.path), string(match[1]))
			if strings.HasPrefix(target, doc+"docs/") && !has(target) {
				t.Errorf("%s links to %s, which it lacks", f.path, match[1])
			}
		}
	}
}
