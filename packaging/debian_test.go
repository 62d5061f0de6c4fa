package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
	"time"
)

// standInManual returns a folder like that of writeGenerated.
func standInManual(t *testing.T) string {
	dir := t.TempDir()
	page := &fstest.MapFile{Data: []byte(".TH NODECTL 1\n.SH NAME\nnodectl \\- a stand-in\n")}
	script := &fstest.MapFile{Data: []byte("# a stand-in\n")}
	plugin := &fstest.MapFile{Data: (&build{}).pluginPage("A stand-in.\n\n  age -d FILE\n.and a line that is no request\n")}
	all := fstest.MapFS{"bash": script, "zsh": script, "fish": script, "man1/nodectl.1": page, "man1/" + agePlugin + ".1": plugin}
	if err := os.CopyFS(dir, all); err != nil {
		t.Fatal(err)
	}
	return dir
}

// lintian has no error and no warning for either deb. The programs are small stand-ins, linked as the real
// ones are. make packages-check runs lintian on the real ones.
func TestLintian(t *testing.T) {
	t.Parallel()
	out, generated := t.TempDir(), standInManual(t)
	for _, b := range builds()[:2] {
		b.dir, b.parts, b.time = t.TempDir(), mustRealParts(t), time.Now()
		b.version = packageVersion("0.3.0-dev", b.time, "0123456789ab", false)
		link := []string{"-static", "-nostdlib", "-Wl,-e,main"}
		if b.hardware {
			link = []string{"-pie", "-fPIE"}
		}
		for _, program := range programs {
			gcc := exec.Command("gcc", append(link, "-s", "-x", "c", "-o", b.program(filepath.Base(program)), "-")...)
			gcc.Stdin = strings.NewReader("int main(void) { return 0; }")
			if said, err := gcc.CombinedOutput(); err != nil {
				t.Fatalf("gcc: %v\n%s", err, said)
			}
		}
		if err := b.writePackage(out, "deb", generated); err != nil {
			t.Fatal(err)
		}
	}
	debs, _ := filepath.Glob(filepath.Join(out, "*.deb"))
	lintian := exec.Command("lintian", append([]string{"--no-cfg", "--fail-on", "error,warning"}, debs...)...)
	if said, err := lintian.CombinedOutput(); err != nil || len(debs) != 2 {
		t.Errorf("lintian (make deps installs it) on %q: %v\n%s", debs, err, said)
	}
}

// Each kind of package has zsh's completion in a folder of that system's $fpath, and units only for Linux.
func TestPlacesOfFiles(t *testing.T) {
	for _, test := range []struct {
		system, format, path string
		want                 bool
	}{
		{"linux", "deb", "share/zsh/vendor-completions/_nodectl", true},
		{"linux", "rpm", "share/zsh/site-functions/_nodectl", true},
		{"darwin", "tar", "share/zsh/site-functions/_nodectl", true},
		{"linux", "tar", "lib/systemd/system/keycustodian.service", true},
		{"linux", "tar", "lib/systemd/system/keycustodian-backup.service", true},
		{"darwin", "tar", "lib/systemd/system/keycustodian.service", false},
	} {
		b := build{name: "keycustodian", system: test.system, dir: t.TempDir()}
		all, err := b.contents(standInManual(t), test.format)
		if err != nil || slices.ContainsFunc(all, func(f file) bool { return f.path == test.path }) != test.want {
			t.Errorf("%+v does not hold: %v", test, err)
		}
	}
}
