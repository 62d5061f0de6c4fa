package fsm_test

import (
	"bytes"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// A command that a released version has put into the log is still read and means the
// same: it encodes to the same bytes again.
func TestReleasedCommandsAreRead(t *testing.T) {
	files, err := filepath.Glob("../testdata/released/*/files/commands.golden")
	if err != nil || len(files) == 0 {
		t.Fatalf("no released version has any: %v", err)
	}
	for _, file := range files {
		for name, old := range readGolden(t, file) {
			command, err := fsm.Decode(old)
			if err != nil {
				t.Errorf("%s: %s: %v", file, name, err)
				continue
			}
			if now, err := fsm.Encode(command); err != nil || !bytes.Equal(now, old) {
				t.Errorf("%s: %s is written as\n%x now, and was\n%x: %v", file, name, now, old, err)
			}
		}
	}
}
