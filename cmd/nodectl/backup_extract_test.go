package main

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestBackupExtract(t *testing.T) {
	section, err := os.ReadFile("../../testdata/released/1a1e1fe/files/section")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	for name, content := range map[string][]byte{
		"one": slices.Concat([]byte("rows"), section), "two": slices.Concat(section, section),
		"cut": section[:100], "gz": []byte("\x1f\x8b\x08"),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct {
		line, want string
		ok         bool
	}{
		{"cluster backup inspect @/one", "nodectl cluster backup extract", false},
		{"cluster backup extract @/gz --out @/out", "unpack it first", false},
		{"cluster backup extract @/cut --out @/out", "unexpected end of data", false},
		{"cluster backup extract @/two --out @/out", "has 2 keycustodian sections", false},
		{"cluster backup extract @ --out @/out", "must be a regular file", false},
		{"cluster backup extract @/one --out @/out", "which is unsigned", true},
		{"cluster backup extract @/one --out @/out", "already exists", false},
		{"cluster backup extract @/two --out @/first --offset 0", "KCV", true},
		{"cluster backup inspect @/out", "--trust", false},
		{"key import-backup @/out", "the backup is unsigned", false},
	} {
		var output bytes.Buffer
		streams := cli.Streams{In: strings.NewReader(""), Out: &output, Err: &output}
		args := strings.Fields(strings.ReplaceAll(c.line, "@", dir))
		getenv := func(name string) string { return map[string]string{"HOME": dir}[name] }
		code := run(t.Context(), args, streams, getenv, openIdle)
		if (code == 0) != c.ok || !strings.Contains(output.String(), c.want) {
			t.Errorf("%s: exit code %d, want %q in:\n%s", c.line, code, c.want, &output)
		}
	}
}
