package kms

import (
	"os"
	"path/filepath"
	"testing"
)

// Releases from 0.7.0 on have a sample of the state file for one key, which records version 2 of the key etcd.
func TestReleasedStateOfAKeyIsRead(t *testing.T) {
	t.Parallel()
	files, err := filepath.Glob("../../../testdata/released/*/files/kms.json.*")
	if err != nil || len(files) == 0 {
		t.Fatalf("no release has a sample: %v", err)
	}
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, filepath.Base(file)), content, 0o600); err != nil {
			t.Fatal(err)
		}
		wantNoReturn(t, filepath.Join(dir, "kms.json"), "etcd", 2)
	}
}
