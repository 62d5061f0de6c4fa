package repotest

import (
	"io/fs"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// seeding matches the ways to replace or seed a generator of the whole process.
var seeding = regexp.MustCompile(`(?i)"testing/cryptotest"|rand\.Reader\s*=[^=]|&\w*rand\.Reader|` +
	`(rand|runtime)\.Seed\(|//go:linkname|randseednop|randautoseed|cryptocustomrand`)

// Only tests can seed the generators of keys, shares and nonces. This reads the files of all build tags and modules.
func TestOnlyTestsCanSeedRandomness(t *testing.T) {
	t.Chdir(root)
	for _, line := range []string{`import "testing/cryptotest"`, "crand.Reader = r", "rand.Seed(1)"} {
		if !seeding.MatchString(line) {
			t.Errorf("%s would not be found", line)
		}
	}
	files := 0
	err := filepath.WalkDir(".", func(path string, entry fs.DirEntry, err error) error {
		switch ext := filepath.Ext(path); {
		case err != nil:
			return err
		case entry.IsDir() && (path == devFolder+"seeded" || path != "." && strings.HasPrefix(entry.Name(), ".")):
			return fs.SkipDir
		case entry.IsDir() || ext != ".go" && ext != ".mod" || strings.HasSuffix(path, "_test.go"):
			return nil
		}
		files++
		for _, found := range seeding.FindAllString(read(t, path), -1) {
			t.Errorf("%s has %s, which can make randomness predictable: only a _test.go file may", path, found)
		}
		return nil
	})
	if err != nil || files == 0 {
		t.Fatalf("%d files were read: %v", files, err)
	}
}
