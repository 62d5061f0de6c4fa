package devcmd

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestDevRejectsEmptyDeviceList(t *testing.T) {
	c := DevCommand(&cli.App{})
	c.SilenceErrors, c.SilenceUsage = true, true
	// The directory cannot be created, so no node starts even if the flag is accepted.
	c.SetArgs([]string{"--dir", filepath.Join(os.DevNull, "dev"), "--device", ""})
	if err := c.Execute(); err == nil || !strings.Contains(err.Error(), "--device") {
		t.Errorf("got %v, want an error about --device", err)
	}
}
