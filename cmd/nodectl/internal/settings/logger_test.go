package settings

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestLogsNameTheInstalledManual(t *testing.T) {
	const page = "docs/format.md"
	program, err := os.Executable() // in the temporary directory of go test
	if err != nil {
		t.Fatal(err)
	}
	installed := filepath.Join(program, "../../share/doc/keycustodian", page)
	if err := os.MkdirAll(filepath.Dir(installed), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(installed, nil, 0o644); err != nil {
		t.Fatal(err)
	}
	defer os.Remove(installed)

	for _, format := range []string{"text", "json"} {
		var out strings.Builder
		logger, err := (&Config{LogLevel: "info", LogFormat: format}).Logger(&out)
		if err != nil {
			t.Fatal(err)
		}
		logger.Error("see "+page, "reason", errors.New("failed ("+page+")"), "key", page)
		if strings.Count(out.String(), installed) != 2 {
			t.Errorf("want the installed path in the message and the error, but not in the key's name: %s", &out)
		}
	}
}
