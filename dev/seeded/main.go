// Command seeded runs go test with a runtime whose scheduling decisions are derived from a seed, so that a failure can
// be reproduced. It is a development tool with no compatibility guarantee.
//
//	go run ./dev/seeded ./node/internal/simulation -run Simulation -seed 42 -v
//
// Go has no way to seed the order of goroutines, select cases, simultaneous timers and maps, or math/rand/v2. This
// command patches copies of the files that decide these, and passes them to go test as an overlay, with the build tag
// seeded. The Go installation is not changed. A test then calls runtime.Seed, which is in testdata/seed.go.
//
// If the first argument is -stalls, the command instead patches the runtime to stall goroutines at random (see
// testdata/stall.go). This exposes races that otherwise occur only on a busy machine.
package main

import (
	"bytes"
	_ "embed"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

//go:embed testdata/seed.go
var seedFile []byte

//go:embed testdata/hash.go
var hashFile []byte

//go:embed testdata/stall.go
var stallFile []byte

// A patch replaces every occurrence of a text in the files of the standard library that match a pattern.
type patch struct{ pattern, old, new string }

var patches = []patch{
	// The seed decides whether a goroutine that becomes ready runs next or last.
	{"runtime/proc.go", "if randomizeScheduler && next && randn(2) == 0 {",
		"if seeded.seed != 0 && next && (gp.bubble == nil || seededNext()%2 == 0) {"},
	// Real time decides nothing: no preemption, no switch during a system call, no starvation mode of a mutex.
	{"runtime/proc.go", "if retake(now) != 0 {", "if seeded.seed == 0 && retake(now) != 0 {"},
	{"runtime/proc.go", "if pp.schedtick%61 == 0 &&", "if seeded.seed == 0 && pp.schedtick%61 == 0 &&"},
	{"runtime/sema.go", "func internal_sync_nanotime() int64 {",
		"func internal_sync_nanotime() int64 { if seeded.seed != 0 { return 1 }"},

	{"runtime/select.go", "cheaprandn(uint32(norder + 1))", "seededRand() % uint64(norder+1)"},
	{"runtime/time.go", "t.rand = cheaprand()", "t.rand = uint32(seededNext())"},
	{"math/rand/v2/rand.go", "runtime_rand runtime.rand", "runtime_rand runtime.seededRand"},

	// Hashes are the same in every map and process. The seed decides where an iteration begins.
	{"internal/runtime/maps/runtime_alg.go", "bootstrapRand()", "(uint64(i+1) * 0x9e3779b97f4a7c15)"},
	{"internal/runtime/maps/*.go", "typ.Hasher(", "stableHash(m, typ, "},
	{"internal/runtime/maps/runtime_fast*.go", "if memHashAESImplemented && UseAeshash {", // these bypass the Hasher
		"if true { hash = stableHash(m, typ, abi.NoEscape(unsafe.Pointer(&key)), 0) } else if false {"},
	{"internal/runtime/maps/table.go", "maxTableCapacity = 1024", "maxTableCapacity = 8192"},
	{"runtime/rand.go", "func maps_rand() uint64 {\n\treturn rand()",
		"func maps_rand() uint64 {\n\treturn seededByTime()"},
	{"internal/sync/hashtriemap.go", "runtime_rand runtime.rand", "runtime_rand runtime.seededByTime"},
	{"hash/maphash/*.go", "runtime_rand runtime.rand", "runtime_rand runtime.seededByTime"},
}

var stallPatches = []patch{
	{"runtime/select.go", "\nretc:", "\nretc: Stall()"},
	{"sync/mutex.go", "import (", `import ("runtime"`},
	{"sync/mutex.go", "m.mu.Lock()", "runtime.Stall(); m.mu.Lock()"},
	{"sync/mutex.go", "m.mu.Unlock()", "m.mu.Unlock(); runtime.Stall()"},
}

func main() {
	if err := goTest(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "seeded:", err)
		os.Exit(1)
	}
}

func goTest(args []string) error {
	chosen, flags := patches, []string{"test", "-vet=off"}
	if len(args) > 0 && args[0] == "-stalls" {
		chosen, args = stallPatches, args[1:]
	} else {
		flags = append(flags, "-tags=seeded")
	}
	files, err := applyPatches(chosen)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "seeded")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	overlay, err := writeOverlay(dir, files)
	if err != nil {
		return err
	}
	cmd := exec.Command("go", slices.Concat(flags, []string{"-overlay", overlay}, args)...)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	return cmd.Run()
}

// applyPatches returns the contents of the patched and added standard library files, keyed by path.
func applyPatches(patches []patch) (map[string][]byte, error) {
	goroot, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		return nil, fmt.Errorf("go env GOROOT: %w", err)
	}
	src := filepath.Join(strings.TrimSpace(string(goroot)), "src")
	files := map[string][]byte{
		filepath.Join(src, "runtime/seed.go"):               seedFile,
		filepath.Join(src, "runtime/stall.go"):              stallFile,
		filepath.Join(src, "internal/runtime/maps/hash.go"): hashFile,
	}
	for _, p := range patches {
		paths, err := filepath.Glob(filepath.Join(src, p.pattern))
		if err != nil {
			return nil, err
		}
		matched := false
		for _, path := range paths {
			content := files[path]
			if content == nil {
				if content, err = os.ReadFile(path); err != nil {
					return nil, err
				}
			}
			if bytes.Contains(content, []byte(p.old)) {
				files[path], matched = bytes.ReplaceAll(content, []byte(p.old), []byte(p.new)), true
			}
		}
		if !matched {
			return nil, fmt.Errorf("this version of Go has no %q in %s: update the patch", p.old, p.pattern)
		}
	}
	return files, nil
}

// writeOverlay writes the files into dir, and returns the argument for go's flag -overlay.
func writeOverlay(dir string, files map[string][]byte) (string, error) {
	replace := map[string]string{}
	for path, content := range files {
		copyPath := filepath.Join(dir, fmt.Sprintf("%d.go", len(replace)))
		if err := os.WriteFile(copyPath, content, 0o600); err != nil {
			return "", err
		}
		replace[path] = copyPath
	}
	list, err := json.Marshal(struct{ Replace map[string]string }{replace})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, list, 0o600)
}
