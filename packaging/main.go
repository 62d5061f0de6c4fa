// Command packaging builds the packages of a commit: deb, rpm, tar.gz and container images, with their checksums,
// and the list and the licences of the modules in them. It is a module of its own, so that programs that use
// keycustodian as a library do not depend on what it needs.
package main

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"time"
)

func main() {
	out := flag.String("out", "../bin/packages", "`FOLDER` for the packages")
	program := flag.String("program", "", "for tests: make only the debs and the archive for this machine, with this `FILE` as nodectl")
	version := flag.String("version", "", "`VERSION` of those packages")
	image := flag.Bool("image", false, "make only the container image of that program, which must be linked statically")
	flag.Parse()
	var err error
	if *program != "" {
		err = packPrebuilt(*out, *program, *version, *image)
	} else {
		err = packAll(*out)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "packaging:", err)
		os.Exit(1)
	}
}

// builds returns all that are packed. The first one runs on this machine.
func builds() []*build {
	all := []*build{
		{name: "keycustodian", system: "linux", arch: runtime.GOARCH},
		{name: "keycustodian-hardware", system: "linux", arch: runtime.GOARCH, hardware: true}, // C is compiled for this machine
	}
	for _, system := range []string{"linux", "darwin"} {
		for _, arch := range []string{"amd64", "arm64"} {
			if system != "linux" || arch != runtime.GOARCH {
				all = append(all, &build{name: "keycustodian", system: system, arch: arch})
			}
		}
	}
	return all
}

// packAll builds this checkout's programs and everything that is made of them.
func packAll(out string) error {
	if err := os.RemoveAll(out); err != nil {
		return err
	}
	if err := os.MkdirAll(out, 0o755); err != nil {
		return err
	}
	work, err := os.MkdirTemp("", "packaging")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	manual := filepath.Join(work, "manual")
	for i, b := range builds() {
		b.dir = filepath.Join(work, fmt.Sprint(i))
		err := b.findParts()
		if err == nil {
			err = b.compile()
		}
		if err == nil && i == 0 {
			err = b.writeGenerated(manual)
		}
		if err == nil {
			err = b.pack(out, manual)
		}
		if err != nil {
			return fmt.Errorf("%s for %s/%s: %w", b.name, b.system, b.arch, err)
		}
	}
	return writeSums(out)
}

// packPrebuilt makes packages for tests of installations. They have no licences of others: the program may be of any commit.
func packPrebuilt(out, program, version string, image bool) error {
	work, err := os.MkdirTemp("", "packaging")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	b := build{name: "keycustodian", system: "linux", arch: runtime.GOARCH, dir: work, version: cmp.Or(version, "0"), time: time.Now(), uncompressed: true}
	content, err := os.ReadFile(program)
	if err == nil {
		err = os.WriteFile(b.program("nodectl"), content, 0o755)
	}
	if err == nil {
		err = os.MkdirAll(out, 0o755)
	}
	if err != nil {
		return err
	}
	if image {
		return b.writeImage(out)
	}
	hardware := b // only by its name and its relations
	hardware.name, hardware.hardware = "keycustodian-hardware", true
	return errors.Join(b.writePackage(out, "deb", ""), hardware.writePackage(out, "deb", ""), b.writeArchive(out, ""))
}

// writeSums writes the checksums of all files, as sha256sum reads them.
func writeSums(out string) error {
	files, err := os.ReadDir(out) // in the order of their names
	if err != nil {
		return err
	}
	var sums strings.Builder
	for _, f := range files {
		content, err := os.ReadFile(filepath.Join(out, f.Name()))
		if err != nil {
			return err
		}
		fmt.Fprintf(&sums, "%x  %s\n", sha256.Sum256(content), f.Name())
	}
	return os.WriteFile(filepath.Join(out, "SHA256SUMS"), []byte(sums.String()), 0o644)
}
