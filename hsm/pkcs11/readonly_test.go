//go:build pkcs11 && linux

package pkcs11_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// A token whose folder cannot be written is not called gone, and can be used again as soon as the folder
// can be written. The test needs root: it runs itself in a mount namespace of its own.
func TestReadOnlyFolderOfTokens(t *testing.T) {
	testtier.Root(t)
	const inside = "KEYCUSTODIAN_TEST_MOUNTS"
	if os.Getenv(inside) == "" {
		again := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		again.Env = append(os.Environ(), inside+"=own")
		again.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
		if out, err := again.CombinedOutput(); err != nil {
			t.Errorf("%v\n%s", err, out)
		}
		return
	}
	newTokens(t, "a token")
	folder := filepath.Join(filepath.Dir(os.Getenv("SOFTHSM2_CONF")), "tokens")
	must(t, syscall.Mount(folder, folder, "", syscall.MS_BIND, ""))
	defer syscall.Unmount(folder, syscall.MNT_DETACH)
	device := open(t, pkcs11.Options{Token: "a token"})
	prepare(t, device)
	must(t, device.Close())
	must(t, syscall.Mount("", folder, "", syscall.MS_BIND|syscall.MS_REMOUNT|syscall.MS_RDONLY, ""))
	device = open(t, pkcs11.Options{Token: "a token"})
	err := device.Login(t.Context(), text(pin))
	if err == nil {
		_, err = device.Info(t.Context())
	}
	if !errors.Is(err, hsm.ErrStorage) || errors.Is(err, hsm.ErrGone) || !strings.Contains(err.Error(), folder+": read-only file system") {
		t.Errorf("with a read-only folder: %v", err)
	}
	must(t, syscall.Mount("", folder, "", syscall.MS_BIND|syscall.MS_REMOUNT, ""))
	if _, err := device.Info(t.Context()); err != nil {
		t.Errorf("when it can be written again: %v", err)
	}
}
