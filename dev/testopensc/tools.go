//go:build pkcs11 && linux

package testopensc

import (
	"context"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
)

// The PINs with which tests initialise a card, and OpenSC's PKCS #11 module.
const (
	PIN    = "648219"
	SOPIN  = "3537363231383830"
	Module = "opensc-pkcs11.so"
)

// Tools is a PC/SC service with one reader, and a directory in which OpenSC's tools run.
type Tools struct {
	T   *testing.T
	rig *pcsctest.Rig
	dir string
}

// Start starts the service, which stops when the test ends.
func Start(t *testing.T) *Tools {
	t.Helper()
	testtier.Root(t)
	testtier.Programs(t, "pcscd", "opensc-tool", "pkcs11-tool", "pkcs15-tool", "sc-hsm-tool")
	rig, err := pcsctest.Start(1)
	tools := &Tools{T: t, rig: rig, dir: t.TempDir()}
	tools.must(err)
	t.Cleanup(func() { tools.must(rig.Close()) })
	t.Setenv("PCSCLITE_CSOCK_NAME", rig.Socket())
	return tools
}

// Plug puts the card that is stored in dir into the reader, until pull is called.
func (f *Tools) Plug(dir string) (pull func()) {
	f.T.Helper()
	card, err := applet.Open(applet.Options{Dir: dir})
	f.must(err)
	unplug, err := f.rig.Plug(context.Background(), 0, card)
	f.must(err)
	pull = sync.OnceFunc(func() {
		unplug()
		f.must(card.Close())
	})
	f.T.Cleanup(pull)
	return pull
}

// Try runs a program, and returns its whole output.
func (f *Tools) Try(name string, args ...string) (string, error) {
	command := exec.Command(name, args...)
	command.Dir = f.dir
	// This is only for commands that hang: OpenSC needs seconds for a share file, and minutes
	// if the processor is busy.
	kill := time.AfterFunc(15*time.Minute, func() { command.Process.Kill() })
	defer kill.Stop()
	out, err := command.CombinedOutput()
	return string(out), err
}

// Run is like [Tools.Try], but ends the test if the program fails.
func (f *Tools) Run(name string, args ...string) string {
	f.T.Helper()
	out, err := f.Try(name, args...)
	if err != nil {
		f.T.Fatalf("%s %s: %v\n%s", name, strings.Join(args, " "), err, out)
	}
	return out
}

// PKCS11 runs pkcs11-tool with a login.
func (f *Tools) PKCS11(args ...string) string {
	f.T.Helper()
	return f.Run("pkcs11-tool", append([]string{"--module", Module, "--login", "--pin", PIN}, args...)...)
}

// Want fails the test unless a program's output contains all the wanted texts.
func (f *Tools) Want(out string, wanted ...string) {
	f.T.Helper()
	for _, w := range wanted {
		if !strings.Contains(out, w) {
			f.T.Errorf("%q is not in:\n%s", w, out)
		}
	}
}

// Path returns the path of a file in the directory of the tools.
func (f *Tools) Path(name string) string { return filepath.Join(f.dir, name) }

func (f *Tools) must(err error) {
	f.T.Helper()
	if err != nil {
		f.T.Fatal(err)
	}
}
