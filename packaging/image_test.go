package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"
	"time"
)

// skopeo reads the archive in both formats, and checks the digests as it copies. TestContainers gives it to Docker.
func TestSkopeoReadsTheImage(t *testing.T) {
	t.Parallel()
	b := build{name: "keycustodian", system: "linux", arch: "arm64", dir: t.TempDir(), time: time.Now()}
	b.version = packageVersion("0.3.0-dev", b.time, "0123456789ab", true)
	if err := os.WriteFile(b.program("nodectl"), []byte("a stand-in"), 0o755); err != nil {
		t.Fatal(err)
	}
	out := t.TempDir()
	if err := b.writeImage(out); err != nil {
		t.Fatal(err)
	}
	for _, format := range []string{"oci-archive:", "docker-archive:"} {
		c := exec.Command("sh", "-ec", `skopeo copy "$0" dir:copy
skopeo inspect --config "$0"
tar --numeric-owner -tvf copy/$(skopeo inspect --format '{{index .Layers 0}}' dir:copy | cut -d: -f2)`,
			format+filepath.Join(out, b.fileName()+".image.tar"))
		c.Dir = t.TempDir()
		said, err := c.CombinedOutput()
		for _, want := range []string{
			`"architecture": "arm64"`, `"User": "7400:7400"`, `-rwxr-xr-x 0/0 +10 .* usr/bin/nodectl`,
			`drwx------ 7400/7400 .* var/lib/keycustodian/`, "/LICENSE", "/" + noticesFile,
		} {
			if err != nil || !regexp.MustCompile(want).Match(said) {
				t.Fatalf("%s want %s: %v\n%s", format, want, err, said)
			}
		}
	}
}
