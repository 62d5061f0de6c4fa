// Package testcache caches files that are slow to generate, so that test runs can share them. Only tests import it.
package testcache

import (
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
)

// locks has a *sync.Mutex for each name. It is held while that file is made.
var locks sync.Map

// Path returns the path of a file in the user's cache, where later runs and other checkouts find it.
// If it is missing, create writes it.
func Path(t testing.TB, name string, create func(path string)) string {
	t.Helper()
	dir, err := os.UserCacheDir()
	if err == nil {
		dir = filepath.Join(dir, "keycustodian-tests")
		err = os.MkdirAll(dir, 0o755)
	}
	if err != nil {
		t.Fatal(err)
	}
	found, _ := locks.LoadOrStore(name, new(sync.Mutex))
	lock := found.(*sync.Mutex)
	lock.Lock()
	defer lock.Unlock()
	path := filepath.Join(dir, name)
	if _, err := os.Stat(path); err == nil {
		return path
	}
	tempPath := fmt.Sprintf("%s.%d", path, os.Getpid())
	defer os.RemoveAll(tempPath)
	create(tempPath)
	// Another package's tests may have created the same directory in the meantime.
	if err := os.Rename(tempPath, path); err != nil && !os.IsExist(err) {
		t.Fatal(err)
	}
	return path
}
