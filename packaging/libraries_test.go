package main

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"
)

// hardwareStandIn returns a build whose nodectl is a small program with the drivers' tag, linked with the libraries.
func hardwareStandIn(t *testing.T, libraries string) *build {
	t.Helper()
	b := &build{
		name: "keycustodian-hardware", system: "linux", arch: runtime.GOARCH, hardware: true,
		dir: t.TempDir(), version: "1.2.3", time: time.Unix(1_800_000_000, 0),
	}
	source := filepath.Join(t.TempDir(), "main.go")
	code := "package main\n\n// #cgo LDFLAGS: -Wl,--no-as-needed " + libraries + "\nimport \"C\"\n\nfunc main() {}\n"
	if err := os.WriteFile(source, []byte(code), 0o644); err != nil {
		t.Fatal(err)
	}
	if _, err := output(exec.Command("go", "build", "-tags=pkcs11", "-o", b.program("nodectl"), source)); err != nil {
		t.Fatal(err)
	}
	return b
}

// TestAContainerUsesACard runs this image.
func TestTheHardwareImageAccountsForItsLibraries(t *testing.T) {
	t.Parallel()
	b := hardwareStandIn(t, "-lpcsclite")
	var archives [2][]byte
	var out string
	for i := range archives {
		out = t.TempDir()
		err := b.writeImage(out)
		if err == nil {
			archives[i], err = os.ReadFile(filepath.Join(out, b.fileName()+".oci.tar"))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(archives[0], archives[1]) {
		t.Error("the image is not the same the second time")
	}
	if matches, _ := filepath.Glob(filepath.Join(out, "*.image.tar")); len(matches) > 0 {
		t.Errorf("the published patterns for the image without drivers also match %s", matches)
	}

	c := exec.Command("sh", "-ec", `cat *.oci.cdx.json
skopeo copy oci-archive:$(ls *.oci.tar) dir:copy
skopeo inspect --config dir:copy
tar -xvf copy/$(skopeo inspect --format '{{index .Layers 0}}' dir:copy | cut -d: -f2)
cat usr/share/doc/keycustodian-hardware/`+noticesFile)
	c.Dir = out
	printed, err := c.CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, printed)
	}
	for _, want := range []string{
		"usr/lib/libc.so.6", "usr/lib/libpcsclite.so.1", "/ld-linux-", // the files
		`"purl": "pkg:deb/`, "/libc6@2.", "/libpcsclite1@", `"id": "LGPL-2.1-or-later"`, // the SBOM
		" AND LGPL-2.1-or-later", // the image's label
		"GNU LESSER GENERAL PUBLIC LICENSE", "apt-get source glibc=2.", "David Corcoran",
	} {
		if !bytes.Contains(printed, []byte(want)) {
			t.Errorf("the image and its SBOM do not contain %q", want)
		}
	}
}

func TestALibraryWithoutALicenceIsRefused(t *testing.T) {
	t.Parallel()
	err := hardwareStandIn(t, "-lgcc_s").writeImage(t.TempDir())
	if err == nil || !strings.Contains(err.Error(), "libgcc_s.so.1") {
		t.Errorf("got %v, want an error that names libgcc_s.so.1", err)
	}
}
