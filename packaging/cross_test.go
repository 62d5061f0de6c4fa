package main

import (
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
)

// crossBuild returns the hardware build for the architecture that this machine does not have.
func crossBuild(t *testing.T) *build {
	t.Helper()
	all := builds()
	i := slices.IndexFunc(all, (*build).needsCrossCompiler)
	if i < 0 {
		t.Fatal("no build is cross-compiled")
	}
	return all[i]
}

func TestReleaseHasDriversForBothArchitectures(t *testing.T) {
	var architectures []string
	for _, b := range builds() {
		if b.hardware {
			architectures = append(architectures, b.arch)
		}
	}
	if slices.Sort(architectures); !slices.Equal(architectures, []string{"amd64", "arm64"}) {
		t.Errorf("the hardware builds are for %q", architectures)
	}
	if first := builds()[0]; first.system != "linux" || first.arch != runtime.GOARCH {
		t.Errorf("the first build is for %s/%s, and cannot run here", first.system, first.arch)
	}
}

// Only the cross build is skipped, and the reason names what is missing and what to install.
func TestMissingCrossTools(t *testing.T) {
	b, dir := crossBuild(t), t.TempDir()
	real := toolchains[b.arch]
	t.Cleanup(func() { toolchains[b.arch] = real })
	toolchains[b.arch] = toolchain{"absent-linux-gnu", real.debianPackage}
	t.Setenv("PATH", dir)
	expectMissing := func(missing string) {
		t.Helper()
		err := b.checkCrossTools()
		for _, want := range []string{missing, real.debianPackage, "--no-install-recommends", "libpcsclite-dev:" + b.arch} {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%q is not in the error: %v", want, err)
			}
		}
	}

	expectMissing("absent-linux-gnu-gcc is missing")
	if err := os.WriteFile(filepath.Join(dir, "absent-linux-gnu-gcc"), nil, 0o755); err != nil {
		t.Fatal(err)
	}
	expectMissing("library for " + b.arch + " is missing")
	for _, other := range builds() {
		if err := other.checkCrossTools(); (err != nil) != (other.hardware && other.arch == b.arch) {
			t.Errorf("%s for %s/%s: %v", other.name, other.system, other.arch, err)
		}
	}
}
