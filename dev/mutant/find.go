package mutant

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
)

// testDirs has the folders of the packages that have a test, by the test's name.
type testDirs map[string][]string

// findTests finds the tests of a source tree, whatever their build tags and modules are.
func findTests(root string) (testDirs, error) {
	found, tree := testDirs{}, os.DirFS(root)
	return found, fs.WalkDir(tree, ".", func(file string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && file != "." && (entry.Name() == "testdata" || entry.Name()[0] == '.'):
			return fs.SkipDir
		case !strings.HasSuffix(file, "_test.go"):
			return nil
		}
		source, err := fs.ReadFile(tree, file)
		for _, rest := range strings.Split(string(source), "\nfunc Test")[1:] {
			name, _, _ := strings.Cut(rest, "(")
			if name = "Test" + name; !slices.Contains(found[name], path.Dir(file)) {
				found[name] = append(found[name], path.Dir(file))
			}
		}
		return err
	})
}

// choose returns the directory of a test. If the mutant names a directory, the test must be there. Otherwise choose
// returns the only directory that has the test or, if there are several, the directory of the mutated file.
func (f testDirs) choose(test, named, changed string) (string, error) {
	switch folders := f[test]; {
	case len(folders) == 0:
		return "", fmt.Errorf("no package has the test %s", test)
	case slices.Contains(folders, named):
		return named, nil
	case named != "":
		return "", fmt.Errorf("%s is not in %s, but in %s", test, named, strings.Join(folders, " and "))
	case len(folders) == 1:
		return folders[0], nil
	case slices.Contains(folders, changed):
		return changed, nil
	default:
		return "", fmt.Errorf("%s is in %s: name the folder before the test", test, strings.Join(folders, " and "))
	}
}
