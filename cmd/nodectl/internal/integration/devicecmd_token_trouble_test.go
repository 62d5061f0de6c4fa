//go:build pkcs11 && linux

package integration_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// box returns a folder of SoftHSM2 tokens, which this test uses.
func (w *ward) box() *devcmd.SoftHSM {
	w.Helper()
	s, err := devcmd.OpenSoftHSM(w.TempDir())
	if err != nil {
		w.Fatal(err)
	}
	w.Setenv("SOFTHSM2_CONF", s.ConfigPath())
	return s
}

// token makes a token in the box with its own PINs, as device init leaves it.
func (w *ward) token(s *devcmd.SoftHSM) (uri string) {
	w.Helper()
	uri, err := s.CreateToken(w.Context(), "a", "a")
	if err != nil {
		w.Fatal(err)
	}
	return uri
}

func (w *ward) info(uri string) string { return w.says("device", "info", "--device", uri) }

func provokeTokens() map[string]func(w *ward) string {
	return map[string]func(w *ward) string{
		"The module file is missing": func(w *ward) string { return w.info("pkcs11:serial=1?module-path=/none.so") },
		"The module fails to initialise": func(w *ward) string {
			s := w.box()
			w.Setenv("SOFTHSM2_CONF", "/none")
			return w.info("pkcs11:serial=1?module-path=" + s.Module)
		},
		"The module finds no tokens": func(w *ward) string {
			w.Setenv("PCSCLITE_CSOCK_NAME", "/none")
			return w.info("pkcs11:serial=1?module-path=" + openSC(w.T))
		},
		"No SoftHSM2 token matches the URI": func(w *ward) string { return w.info("pkcs11:serial=1?module-path=" + w.box().Module) },
		"Several tokens match the URI": func(w *ward) string {
			s := w.box()
			w.token(s)
			w.token(s)
			return w.info("pkcs11:token=a?module-path=" + s.Module)
		},
		"The token was never initialised": func(w *ward) string { return w.info("pkcs11:slot-id=0?module-path=" + w.box().Module) },
		"The token does not respond":      failing(pkcs11.ErrSilent),
		"The import of DKEK shares was interrupted": func(w *ward) string {
			s := w.box()
			w.failed = []string{"--device", w.token(s)}
			token, err := localdevice.OpenDevice(w.Context(), w.uri(), nil, false)
			if err != nil {
				w.Fatal(err)
			}
			defer token.Close()
			pin, err := token.PIN(w.Context())
			if err != nil {
				w.Fatal(err)
			}
			if err := token.Login(w.Context(), pin); err != nil {
				w.Fatal(err)
			}
			_, err = token.ImportShare(w.Context(), share(1))
			return w.reported(err)
		},
		"The token cannot wrap keys": func(w *ward) string {
			s := w.box()
			uri := w.token(s)
			conf, err := os.OpenFile(s.ConfigPath(), os.O_APPEND|os.O_WRONLY, 0)
			if err != nil {
				w.Fatal(err)
			}
			if _, err := conf.WriteString("slots.mechanisms = CKM_EC_KEY_PAIR_GEN,CKM_ECDSA\n"); err != nil {
				w.Fatal(err)
			}
			if err := conf.Close(); err != nil {
				w.Fatal(err)
			}
			return w.says("device", "enroll", "--device", uri, "--scratch", "--out", w.dir+"/e")
		},
	}
}

// module returns the module of the command that failed.
func (w *ward) module() string {
	_, module, _ := strings.Cut(w.uri(), "module-path=")
	return module
}

// opensListed opens the first token that device list shows with a serial.
func (w *ward) opensListed() {
	w.Helper()
	listed := w.does("device", "list", "--local", "--module", w.module())
	w.does("device", "info", "--device", regexp.MustCompile(`pkcs11:serial=\w+\?\S+`).FindString(listed))
}

// tokenRemedies is like remedies, for the rows of provokeTokens.
func tokenRemedies() map[string]func(w *ward) {
	doctor := func(names string) func(w *ward) {
		return func(w *ward) {
			w.shows(w.says("device", "doctor", "--module", w.module()), names)
			s := w.box()
			uri := w.token(s)
			w.does("device", "doctor", "--module", s.Module)
			w.does("device", "info", "--device", uri)
		}
	}
	return map[string]func(w *ward){
		"The module file is missing":        doctor("/none.so"),
		"The module fails to initialise":    doctor("SOFTHSM2_CONF"),
		"No SoftHSM2 token matches the URI": func(w *ward) { w.token(w.box()); w.opensListed() },
		"Several tokens match the URI":      (*ward).opensListed,
		"The token was never initialised": func(w *ward) {
			w.must(exec.Command("softhsm2-util", "--init-token", "--free", "--label", "a", "--so-pin", "01234567", "--pin", "271828").Run())
			w.opensListed()
		},
		"The import of DKEK shares was interrupted": func(w *ward) { w.enrols() },
		"The token cannot wrap keys": func(w *ward) {
			w.failed = []string{"--device", w.token(w.box())}
			w.enrols()
		},
	}
}

// A token of SoftHSM2 is not found if another configuration is used than the one with its
// folder.
func TestTokenWithoutItsVariable(t *testing.T) {
	w := newWard(t)
	s := w.box()
	uri := w.token(s)
	home := t.TempDir()
	elsewhere := filepath.Join(home, ".config/softhsm2/softhsm2.conf")
	if err := errors.Join(os.MkdirAll(filepath.Dir(elsewhere), 0o700),
		os.WriteFile(elsewhere, []byte("directories.tokendir = "+t.TempDir()+"\n"), 0o600)); err != nil {
		t.Fatal(err)
	}
	t.Setenv("HOME", home)
	t.Setenv("SOFTHSM2_CONF", "")
	os.Unsetenv("SOFTHSM2_CONF")
	d := &desk{t, w.dir}
	for _, command := range []string{"info", "doctor"} {
		said := d.nodectl(1, "device", command, "--device", uri)
		if !strings.Contains(said, elsewhere+", as SOFTHSM2_CONF is not set") ||
			!strings.Contains(said, "export SOFTHSM2_CONF=FILE") || strings.Contains(said, "plug in") {
			t.Errorf("%s says:\n%s", command, said)
		}
	}
	if said := d.nodectl(0, "device", "list", "--local", "--module", s.Module); !strings.Contains(said, elsewhere+", as SOFTHSM2_CONF is not set") {
		t.Errorf("list says:\n%s", said)
	}
	t.Setenv("SOFTHSM2_CONF", s.ConfigPath())
	d.nodectl(0, "device", "info", "--device", uri)
}

// The table also has a row for everything that can be wrong with a token and its module.
func TestTokenTroubles(t *testing.T) {
	rows, provoke := troubleRows(t), provokeTokens()
	for _, name := range tokenTroubles {
		if provoke[name] == nil {
			t.Errorf("no test provokes %q", name)
			continue
		}
		t.Run(name, func(t *testing.T) { rows.check(t, name, provoke[name], tokenRemedies()[name]) })
	}
	for name := range provoke {
		if !slices.Contains(tokenTroubles, name) {
			t.Errorf("%q is not among those that the table is told of", name)
		}
	}
}
