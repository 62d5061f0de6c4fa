package kms

import (
	"os"
	"path/filepath"
	"sync"
	"testing"
)

// startPlugin returns a plugin that has loaded its state, and whose key has the given number of versions.
func startPlugin(t *testing.T, state, key string, versions int) *plugin {
	t.Helper()
	m := &metered{limit: 1000}
	for range versions {
		m.rotate()
	}
	p := &plugin{custodian: m, config: Config{Key: key, State: state}}
	if err := p.loadState(); err != nil {
		t.Fatal(err)
	}
	return p
}

// wantNoReturn restarts a plugin at a node that has only version 1, and checks that it insists on the given version.
func wantNoReturn(t *testing.T, state, key string, want uint32) {
	t.Helper()
	p := startPlugin(t, state, key, 1)
	if _, id, err := p.status(t.Context()); err == nil || p.activeVersion().Number != want {
		t.Errorf("%s: status is %q, %v at version %d; want an error at %d", key, id, err, p.activeVersion().Number, want)
	}
}

func TestSharedStateRetainsEachKey(t *testing.T) {
	t.Parallel()
	state := filepath.Join(t.TempDir(), "kms.json")
	content := []byte(`{"format":1,"key":"app/old","version":2,"created_at":"2026-12-22T17:42:00Z"}`)
	if err := os.WriteFile(state, content, 0o600); err != nil { // app/old has no file of its own
		t.Fatal(err)
	}
	wantStatus(t, startPlugin(t, state, "app/new", 3), "ok", "app/new@3")
	wantNoReturn(t, state, "app/old", 2)
	wantNoReturn(t, state, "app/new", 3)
}

func TestSharedStateRetainsTheNewestVersion(t *testing.T) {
	t.Parallel()
	state := filepath.Join(t.TempDir(), "kms.json")
	late := startPlugin(t, state, "etcd", 2)
	var plugins []*plugin
	for versions := 3; versions <= 6; versions++ {
		plugins = append(plugins, startPlugin(t, state, "etcd", versions))
	}
	var running sync.WaitGroup
	for _, p := range plugins {
		running.Go(func() { p.status(t.Context()) }) // on a slow disk, some may time out waiting for the lock
	}
	running.Wait()
	wantStatus(t, plugins[len(plugins)-1], "ok", "etcd@6")
	wantStatus(t, late, "ok", "etcd@2")
	wantNoReturn(t, state, "etcd", 6)
}
