//go:build pkcs11 && linux

package pkcs11_test

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	vendor "github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/devicekind"
)

// laxToken is a token behind testdata/lax.c.
type laxToken struct {
	*pkcs11.Device
	t      *testing.T
	module string
}

func newLaxToken(t *testing.T) laxToken {
	newTokens(t, "a token")
	module := built(t, "lax")
	return laxToken{open(t, pkcs11.Options{Module: module, Token: "a token"}), t, module}
}

func (l laxToken) set(how string, attribute uint) {
	must(l.t, os.WriteFile(l.module+".lax", fmt.Appendf(nil, "%s %x", how, attribute), 0o600))
}

func (l laxToken) initialise() error {
	return l.Initialise(l.t.Context(), initOptions())
}

func (l laxToken) objects() string {
	return run(l.t, "pkcs11-tool", "--module", softHSM, "--token-label", "a token", "--login", "--pin", pin, "-O")
}

func (l laxToken) wantWeakness(part string, want bool) {
	l.t.Helper()
	if weakness, err := l.Inspect(l.t.Context()); err != nil || strings.Contains(weakness, part) != want {
		l.t.Errorf("weakness %q, %v; want %q in it: %t", weakness, err, part, want)
	}
}

func (l laxToken) wantRefusal(err, cause error, part string) {
	l.t.Helper()
	if wants(l.t, err, cause); !strings.Contains(fmt.Sprint(err), part) {
		l.t.Errorf("%v does not say %q", err, part)
	}
}

func TestUnprotectedNewKeyIsDeleted(t *testing.T) {
	l := newLaxToken(t)
	prepare(t, l)
	for _, c := range []struct {
		how       string
		attribute uint
		keyType   hsm.KeyType
		says      string
	}{
		{"generate", vendor.CKA_SENSITIVE, hsm.AES256, "in the clear"},
		{"generate", vendor.CKA_PRIVATE, hsm.ECDSAP256, "CKA_PRIVATE"},
		{"generate", vendor.CKA_TOKEN, hsm.HMAC256, "CKA_TOKEN"},
		{"show", vendor.CKA_VALUE, hsm.ECDSAP256, "in the clear"},
		{"show", vendor.CKA_PRIVATE_EXPONENT, hsm.RSA2048, "in the clear"},
	} {
		l.set(c.how, c.attribute)
		_, err := l.Generate(t.Context(), 2, c.keyType, hsm.Attributes{Label: "unprotected"})
		l.wantRefusal(err, hsm.ErrUnsupported, c.says)
	}
	if left := l.objects(); strings.Contains(left, "unprotected") {
		t.Errorf("it left\n%s", left)
	}
}

// A cluster's keys still load into a token that does not protect them, and the weakness says so until they
// are deleted, also in the next process.
func TestUnprotectedKeysAreAWeakness(t *testing.T) {
	l := newLaxToken(t)
	prepare(t, l)
	blob, err := l.Wrap(t.Context(), 1, "")
	must(t, err)
	for _, c := range []struct {
		how       string
		attribute uint
		says      string
	}{
		{"unwrap", vendor.CKA_UNWRAP, "CKA_UNWRAP for some keys"},
		{"create", vendor.CKA_PRIVATE, "CKA_PRIVATE for public keys"},
		{"unwrap", vendor.CKA_SENSITIVE, "1 key, which can be read in the clear"},
	} {
		l.set(c.how, c.attribute)
		_, err = l.Unwrap(t.Context(), 2, blob, hsm.Attributes{})
		must(t, err)
		l.wantWeakness(c.says, true)
		must(t, l.Close())
		l.Device = open(t, pkcs11.Options{Module: l.module, Token: "a token"})
		must(t, l.Login(t.Context(), text(pin)))
		l.wantWeakness(c.says, true)
		l.wantWeakness(devicekind.TakesNoDKEK, false)
		must(t, l.Delete(t.Context(), 2))
		l.wantWeakness("CKA_", false)
	}
	prepare(t, l) // as a rekey does
	l.set("unwrap", vendor.CKA_TOKEN)
	_, err = l.Unwrap(t.Context(), 2, blob, hsm.Attributes{})
	l.wantRefusal(err, hsm.ErrStorage, "CKA_TOKEN")
	l.set("show", vendor.CKA_VALUE)
	l.wantWeakness("its wrapping key, which can be read", true)
	l.wantWeakness(devicekind.TakesNoDKEK, true)
	l.set("hide", vendor.CKA_EXTRACTABLE)
	l.wantWeakness("unknown: the token does not report CKA_EXTRACTABLE", true)
}

func TestUnprotectedWrappingKeyIsDeleted(t *testing.T) {
	l := newLaxToken(t)
	for _, attribute := range []uint{vendor.CKA_SENSITIVE, vendor.CKA_EXTRACTABLE} {
		l.set("store", attribute)
		must(t, l.initialise())
		must(t, l.Login(t.Context(), text(pin)))
		_, err := l.ImportShare(t.Context(), dkek())
		l.wantRefusal(err, hsm.ErrWrapsNothing, "for a wrapping key")
		if left := l.objects(); strings.Contains(left, "wrapping key") {
			t.Errorf("it left\n%s", left)
		}
	}
}

func TestTrialFindsWhatATokenIgnores(t *testing.T) {
	l := newLaxToken(t)
	l.set("nounwrap", vendor.CKO_SECRET_KEY)
	wants(t, l.TryDKEK(t.Context()), hsm.ErrNotLoggedIn)
	wants(t, l.initialise(), hsm.ErrNotLoggedIn)

	must(t, l.Login(t.Context(), text(pin)))
	for how, says := range map[string]string{"create": "a wrapping key", "unwrap": "an unwrapped aes-256 key"} {
		l.set(how, vendor.CKA_SENSITIVE)
		l.wantRefusal(l.TryDKEK(t.Context()), hsm.ErrWrapsNothing, says)
		l.wantRefusal(l.initialise(), hsm.ErrWrapsNothing, says)
	}
	l.set("nounwrap", vendor.CKO_PRIVATE_KEY)
	err := l.TryDKEK(t.Context())
	l.wantRefusal(err, hsm.ErrUnsupported, "test keys of type ecdsa-p256")
	l.wantRefusal(err, hsm.ErrUnsupported, "rsa-2048")
	must(t, l.initialise()) // it can hold symmetric keys
}

// Only the user can make private objects, so this flaw shows only after the wipe.
func TestTrialIsRepeatedAfterAWipeWithoutALogin(t *testing.T) {
	l := newLaxToken(t)
	l.set("public", 0)
	if err := l.initialise(); !strings.Contains(fmt.Sprint(err), "CKA_PRIVATE") {
		t.Errorf("initialise: %v", err)
	}
	if info, err := l.Info(t.Context()); err != nil || info.State != hsm.NoBackup {
		t.Errorf("it is %s, %v", info.State, err)
	}
}

func TestWeaknessIsUnknownUntilItIsChecked(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	module.disguise(t)
	l := laxToken{Device: open(t, pkcs11.Options{Module: module.path, Token: "a token"}), t: t}
	l.wantWeakness(hsm.WeaknessUnknown+"it has no DKEK", true)
	prepare(t, l)
	if weakness, err := l.Inspect(t.Context()); weakness != "" || err != nil {
		t.Errorf("a good token has the weakness %q, %v", weakness, err)
	}
	must(t, l.UnblockPIN(t.Context(), text(soPIN), text(pin))) // logs out
	l.wantWeakness(hsm.WeaknessUnknown+"the check needs the PIN", true)
}

// Reading back takes several calls for each key, which add up on a token in the network.
func TestListingMayTakeLongerThanOneCall(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path, Timeout: 3 * time.Second})
	prepare(t, device)
	module.at(t, "C_GetAttributeValue", "slow 30000") // hexadecimal: 200 ms
	_, err := device.List(t.Context())
	must(t, err)
}
