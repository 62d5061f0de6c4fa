package main

import (
	"debug/buildinfo"
	"debug/elf"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/mod/semver"
)

// root is the root of the checkout, relative to this module's directory, in which the command must run.
const root = ".."

// releaseFile contains the name of the release, which nodectl version prints.
const releaseFile = "cmd/nodectl/release.txt"

const agePlugin = "age-plugin-keycustodian"

// programs are the commands in every package.
var programs = []string{"./cmd/nodectl", "./cmd/" + agePlugin}

// A build is one variant of the programs, compiled for one operating system and architecture.
type build struct {
	name, system, arch string
	hardware           bool      // includes the hardware drivers, which require cgo
	uncompressed       bool      // for tests, where compression would take most of the time
	dir                string    // the directory of the compiled programs
	version            string    // the version, in the form that dpkg and rpm compare
	time               time.Time // the commit time, used for all timestamps so that the artefacts are reproducible
	parts              []*part   // the modules that are linked in, with their licences
}

func (b *build) program(name string) string { return filepath.Join(b.dir, name) }

// fileName returns the name of the archive and of the SBOM, without an extension.
func (b *build) fileName() string {
	return fmt.Sprintf("%s-%s-%s-%s", b.name, strings.ReplaceAll(b.version, "~", "-"), b.system, b.arch)
}

// goCommand returns a go command with the environment of the build. It enables cgo only for the hardware drivers.
func (b *build) goCommand(args ...string) *exec.Cmd {
	cgo := "0"
	if b.hardware {
		cgo = "1"
	}
	cmd := exec.Command("go", args...)
	cmd.Dir = root
	cmd.Env = append(os.Environ(), "GOFLAGS=", "GOWORK=off", "GOEXPERIMENT=runtimesecret",
		"GOOS="+b.system, "GOARCH="+b.arch, "CGO_ENABLED="+cgo)
	if b.needsCrossCompiler() {
		cmd.Env = append(cmd.Env, toolchains[b.arch].env()...)
	}
	return cmd
}

// flags returns the flags that go build and go list share, so that go list reports the packages that are compiled.
func (b *build) flags() []string {
	// go.mod lists the oldest supported versions of the dependencies. Releases use the newest, from newest.mod.
	// They are built without profile-guided optimisation, which made no measurable difference to the benchmarks.
	flags := []string{"-modfile=dev/newest/newest.mod", "-trimpath"}
	if b.hardware {
		return append(flags, "-tags=pkcs11", "-buildmode=pie", "-ldflags=-s -extldflags=-Wl,-z,relro,-z,now")
	}
	return append(flags, "-ldflags=-s")
}

// findParts sets b.parts to the modules that are linked into the programs, with their licences.
func (b *build) findParts() (err error) {
	b.parts, err = linkedParts(b.goCommand, slices.Concat(b.flags(), []string{"-buildvcs=false"}, programs)...)
	return err
}

// compile builds the programs into b.dir, and sets b.time and b.version from the commit and the release file.
func (b *build) compile() error {
	if err := os.MkdirAll(b.dir, 0o755); err != nil {
		return err
	}
	dir, err := filepath.Abs(b.dir)
	if err != nil {
		return err
	}
	args := slices.Concat([]string{"build", "-buildvcs=true", "-o", dir + "/"}, b.flags(), programs)
	if _, err := output(b.goCommand(args...)); err != nil {
		return err
	}

	info, err := buildinfo.ReadFile(b.program("nodectl"))
	if err != nil {
		return err
	}
	vcs := map[string]string{}
	for _, s := range info.Settings {
		vcs[s.Key] = s.Value
	}
	if b.time, err = time.Parse(time.RFC3339, vcs["vcs.time"]); err != nil {
		return errors.New("the binary contains no commit information; build from a git checkout")
	}
	release, err := os.ReadFile(filepath.Join(root, releaseFile))
	b.version = packageVersion(strings.TrimSpace(string(release)), b.time,
		vcs["vcs.revision"], vcs["vcs.modified"] == "true")
	return err
}

// packageVersion returns a version that dpkg and rpm sort by release and then by commit time. It replaces "-" with
// "~", so that 0.3.0-dev sorts before 0.3.0.
func packageVersion(release string, committed time.Time, commit string, modified bool) string {
	version := fmt.Sprintf("%s+%s.%.12s",
		strings.ReplaceAll(release, "-", "~"), committed.UTC().Format("20060102150405"), commit)
	if modified {
		version += "+dirty"
	}
	return version
}

// minGlibcVersion returns the oldest version of glibc that can run program, or "" if program does not need glibc.
func minGlibcVersion(program string) (string, error) {
	f, err := elf.Open(program)
	if err != nil {
		return "", err
	}
	defer f.Close()
	symbols, err := f.ImportedSymbols()
	if err != nil {
		return "", nil // The program is linked statically.
	}
	newest := ""
	for _, s := range symbols {
		if v, ok := strings.CutPrefix(s.Version, "GLIBC_"); ok && semver.Compare("v"+v, "v"+newest) > 0 {
			newest = v
		}
	}
	return newest, nil
}

// writeGenerated runs the programs to generate their man pages and shell completion scripts in dir.
func (b *build) writeGenerated(dir string) error {
	nodectl := b.program("nodectl")
	if out, err := exec.Command(nodectl, "manual", filepath.Join(dir, "man1")).CombinedOutput(); err != nil {
		return fmt.Errorf("nodectl manual: %w\n%s", err, out)
	}

	help, err := exec.Command(b.program(agePlugin), "-h").CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s -h: %w\n%s", agePlugin, err, help)
	}
	if err := os.WriteFile(filepath.Join(dir, "man1", agePlugin+".1"), b.pluginPage(string(help)), 0o644); err != nil {
		return err
	}

	for _, shell := range []string{"bash", "zsh", "fish"} {
		script, err := exec.Command(nodectl, "completion", shell).Output()
		if err != nil {
			return fmt.Errorf("nodectl completion %s: %w", shell, err)
		}
		if err := os.WriteFile(filepath.Join(dir, shell), script, 0o644); err != nil {
			return err
		}
	}
	return nil
}

// pluginPage converts the age plugin's help text into a man page. Indented lines are examples, whose line breaks are
// preserved with .br. Each line starts with the zero-width \&, so that roff cannot mistake it for a command.
func (b *build) pluginPage(help string) []byte {
	escape := strings.NewReplacer(`\`, `\e`, "-", `\-`).Replace
	page := fmt.Appendf(nil,
		".TH %s 1 %s keycustodian\n.SH NAME\n%s \\- decrypt age files with a key in a cluster\n"+
			".SH DESCRIPTION\n.ad l\n",
		escape(strings.ToUpper(agePlugin)), b.time.UTC().Format(time.DateOnly), escape(agePlugin))
	for line := range strings.Lines(escape(help)) {
		page = append(page, `\&`+line...)
		if line == "\n" || line[0] == ' ' {
			page = append(page, ".br\n"...)
		}
	}
	return page
}
