// Command packaging builds the release artefacts of a commit: deb and rpm packages, tar.gz archives and container
// images, with checksums, third-party licences and a software bill of materials (SBOM). Start with packAll.
//
// To reproduce an image with the hardware drivers, use the same commit, the same Go and C toolchains, and the same
// versions of libc6, libpcsclite1 and their -dev packages.
//
// It is a separate module, so that programs that use keycustodian as a library do not inherit its dependencies.
package main

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"time"
)

func main() {
	out := flag.String("out", "../bin/packages", "write the packages to `DIR`")
	program := flag.String("program", "",
		"for tests: build only the debs and the archive for this machine, using `FILE` as nodectl")
	version := flag.String("version", "", "`VERSION` of the packages built with -program")
	image := flag.Bool("image", false,
		"build only the container image for -program, which must be statically linked or have the hardware drivers")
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

// builds returns the builds of a release. The first is native to this machine, so packAll can run its programs.
func builds() []*build {
	linux := func(arch string) []*build {
		return []*build{
			{name: "keycustodian", system: "linux", arch: arch},
			{name: "keycustodian-hardware", system: "linux", arch: arch, hardware: true},
		}
	}
	all := linux(runtime.GOARCH)
	for _, arch := range []string{"amd64", "arm64"} {
		if arch != runtime.GOARCH {
			all = append(all, linux(arch)...)
		}
		all = append(all, &build{name: "keycustodian", system: "darwin", arch: arch})
	}
	return all
}

// artefactName matches the files that packAll writes, and the signature that a release adds.
var artefactName = regexp.MustCompile(`^(SHA256SUMS(\.sig)?|keycustodian.*\.(deb|rpm|tar|tar\.gz|cdx\.json))$`)

// packAll compiles this checkout and writes all artefacts to the directory out. It first removes previous artefacts,
// and fails if the directory holds anything else. It reports and skips a build whose cross compiler is missing.
func packAll(out string) error {
	entries, err := os.ReadDir(out)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	for _, entry := range entries {
		if entry.IsDir() || !artefactName.MatchString(entry.Name()) {
			return fmt.Errorf("cannot empty %s: %s is not a release artefact", out, entry.Name())
		}
	}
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

	generatedDir := filepath.Join(work, "manual")
	for i, b := range builds() {
		if err := b.checkCrossTools(); err != nil {
			fmt.Fprintf(os.Stderr, "packaging: skipped %s for %s/%s, because %v\n", b.name, b.system, b.arch, err)
			continue
		}
		b.dir = filepath.Join(work, fmt.Sprint(i))
		if err := b.compileAndPack(out, generatedDir, i == 0); err != nil {
			return fmt.Errorf("%s for %s/%s: %w", b.name, b.system, b.arch, err)
		}
	}
	return writeSums(out)
}

// compileAndPack checks the licences of b, compiles b and writes its artefacts to out. The first build also writes the
// man pages and completion scripts to generatedDir, which the later builds reuse.
func (b *build) compileAndPack(out, generatedDir string, isFirst bool) error {
	if err := b.findParts(); err != nil {
		return err
	}
	if err := b.compile(); err != nil {
		return err
	}
	if isFirst {
		if err := b.writeGenerated(generatedDir); err != nil {
			return err
		}
	}
	return b.pack(out, generatedDir)
}

// packPrebuilt packages an existing nodectl binary for installation tests: as a container image if image is true, and
// otherwise as two debs and an archive. It omits the third-party licences, because the binary may be from any commit.
func packPrebuilt(out, program, version string, image bool) error {
	work, err := os.MkdirTemp("", "packaging")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	b := build{
		name: "keycustodian", system: "linux", arch: runtime.GOARCH, dir: work,
		version: cmp.Or(version, "0"), time: time.Now(), uncompressed: true,
	}
	content, err := os.ReadFile(program)
	if err != nil {
		return err
	}
	if err := os.WriteFile(b.program("nodectl"), content, 0o755); err != nil {
		return err
	}
	if err := os.MkdirAll(out, 0o755); err != nil {
		return err
	}

	if image {
		return b.writeImage(out)
	}
	hardware := b // This variant has the same binary, under another name and with other package relations.
	hardware.name, hardware.hardware = "keycustodian-hardware", true
	debErr := b.writePackage(out, "deb", noGeneratedFiles)
	hardwareErr := hardware.writePackage(out, "deb", noGeneratedFiles)
	archiveErr := b.writeArchive(out, noGeneratedFiles)
	return errors.Join(debErr, hardwareErr, archiveErr)
}

// writeSums writes the checksums of all files in out to SHA256SUMS, in the format of sha256sum.
func writeSums(out string) error {
	files, err := os.ReadDir(out) // sorted by name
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
