//go:build pkcs11 && linux

package pkcs11_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// hangTimeout is short enough to wait for, and long enough for a working call on a busy machine.
const hangTimeout = 2 * time.Second

func wantHang(t *testing.T, err error, module, call string) {
	t.Helper()
	wants(t, err, pkcs11.ErrSilent)
	if text := fmt.Sprint(err); !strings.Contains(text, module) || !strings.Contains(text, call) {
		t.Errorf("the error does not name %s and %s: %v", module, call, err)
	}
}

// A call that hangs fails after its own timeout, even within a request that may take ten minutes, and a call that may
// be slow does not. The device works again afterwards.
func TestAHangIsReportedWithItsCall(t *testing.T) {
	slow := fmt.Sprintf("slow %x", (hangTimeout + time.Second/2).Microseconds())
	generate := func(t *testing.T, d *pkcs11.Device) error {
		_, err := d.Generate(t.Context(), 2, hsm.ECDSAP256, hsm.Attributes{Label: "another key"})
		return err
	}
	initialise := func(t *testing.T, d *pkcs11.Device) error { return d.Initialise(t.Context(), initOptions()) }
	cases := []struct {
		function, fault string
		do              func(*testing.T, *pkcs11.Device) error
		hangs           bool
	}{
		{"C_Login", "deadlock", func(t *testing.T, d *pkcs11.Device) error { return d.Login(t.Context(), text(pin)) }, true},
		{"C_CreateObject", "deadlock", func(t *testing.T, d *pkcs11.Device) error { return d.TryDKEK(t.Context()) }, true},
		{"C_GenerateKeyPair", slow, generate, false},
		{"C_InitToken", slow, initialise, false},
		{"C_Finalize", "deadlock", func(_ *testing.T, d *pkcs11.Device) error { return d.Close() }, false},
	}
	var labels []string
	for _, c := range cases {
		labels = append(labels, c.function)
	}
	newTokens(t, labels...)
	for _, c := range cases {
		module := newTrouble(t)
		device := open(t, pkcs11.Options{Module: module.path, Token: c.function, Timeout: hangTimeout})
		prepare(t, device)
		t.Run(c.function, func(t *testing.T) {
			module.at(t, c.function, c.fault)
			err := c.do(t, device)
			if !c.hangs {
				must(t, err)
				return
			}
			wantHang(t, err, module.path, c.function)
			_, err = device.Info(t.Context())
			must(t, err)
		})
	}
}

func TestAModuleThatHangsWhileItIsLoaded(t *testing.T) {
	needs(t, "gcc")
	module := filepath.Join(t.TempDir(), "stuck.so")
	source := "#include <unistd.h>\n__attribute__((constructor)) static void load(void) { for (;;) pause(); }\n"
	must(t, os.WriteFile(module+".c", []byte(source), 0o600))
	run(t, "gcc", "-shared", "-fPIC", "-o", module, module+".c")
	_, err := pkcs11.Open(t.Context(), pkcs11.Options{Module: module, Timeout: time.Second})
	wantHang(t, err, module, "loading the library")
}

// Opening a token generates test keys, but the request does not have the long limit of a key generation.
func TestAHangNamesASlowCallInAShortRequest(t *testing.T) {
	newTokens(t, "token")
	module := newTrouble(t)
	module.at(t, "C_GenerateKeyPair", "deadlock")
	_, err := pkcs11.Open(t.Context(), pkcs11.Options{Module: module.path, Token: "token", Timeout: hangTimeout})
	wantHang(t, err, module.path, "C_GenerateKeyPair")
}
