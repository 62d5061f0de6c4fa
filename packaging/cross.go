package main

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
)

// A toolchain is Debian's cross compiler for one architecture.
type toolchain struct {
	triplet       string // the prefix of the compiler's name, and the directory of the libraries below /usr/lib
	debianPackage string // the package that contains the compiler
}

// toolchains has the cross compiler for each target architecture, which Go and Debian call by the same name.
var toolchains = map[string]toolchain{
	"amd64": {"x86_64-linux-gnu", "gcc-x86-64-linux-gnu"},
	"arm64": {"aarch64-linux-gnu", "gcc-aarch64-linux-gnu"},
}

func (t toolchain) compiler() string     { return t.triplet + "-gcc" }
func (t toolchain) pkgConfigDir() string { return "/usr/lib/" + t.triplet + "/pkgconfig" }

// needsCrossCompiler reports whether b contains C code for another architecture than this machine's.
func (b *build) needsCrossCompiler() bool { return b.hardware && b.arch != runtime.GOARCH }

// env returns the environment variables that make cgo use the compiler and the target's libraries. PKG_CONFIG_PATH is
// cleared because it takes precedence, and would lead to this machine's libraries.
func (t toolchain) env() []string {
	return []string{"CC=" + t.compiler(), "PKG_CONFIG_LIBDIR=" + t.pkgConfigDir(), "PKG_CONFIG_PATH="}
}

// checkCrossTools returns an error that names the packages to install, if b needs a cross compiler and either that
// compiler or the target's PC/SC library is missing.
func (b *build) checkCrossTools() error {
	if !b.needsCrossCompiler() {
		return nil
	}
	t := toolchains[b.arch]
	var missing string
	if _, err := exec.LookPath(t.compiler()); err != nil {
		missing = "the cross compiler " + t.compiler()
	} else if _, err := os.Stat(t.pkgConfigDir() + "/libpcsclite.pc"); err != nil {
		missing = "the PC/SC library for " + b.arch
	} else {
		return nil
	}

	// libpcsclite-dev recommends python3. For a foreign architecture, apt would replace this machine's Python with one
	// that cannot run, and remove every package that depends on it.
	return fmt.Errorf("%s is missing. To install it on Debian, run as root:\n"+
		"  dpkg --add-architecture %[2]s && apt-get update\n"+
		"  apt-get install --no-install-recommends %[3]s libc6-dev-%[2]s-cross libpcsclite-dev:%[2]s",
		missing, b.arch, t.debianPackage)
}
