//go:build pkcs11 && linux

package drivers_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// serials returns the serials of a module's tokens, by their labels.
func serials(t *testing.T, module string) map[string]string {
	t.Helper()
	found, err := drivers.Tokens(t.Context(), module)
	must(t, err)
	serials := map[string]string{}
	for _, f := range found {
		serials[f.Token] = f.Serial
	}
	return serials
}

// A token can be opened by its serial, or by other attributes that match only this token. Its
// PINs come from the sources in the URI.
func TestPKCS11(t *testing.T) {
	module := newTokens(t, "one", "two + more")
	folder := t.TempDir()
	write(t, filepath.Join(folder, "pin"), "271828\n")
	write(t, filepath.Join(folder, "so-pin"), "0123456789abcdef\n")
	serial := serials(t, module)["two + more"]
	rest := "?module-path=" + module + "&timeout=30s&slots=9&pin-source=file:" + folder + "/pin&so-pin-source=file:" + folder + "/so-pin"

	token := open(t, "pkcs11:token=two%20+%20more%00%00;manufacturer=SoftHSM%20project;model=SoftHSM%20v2"+rest)
	info, err := token.Info(t.Context())
	if err != nil || info.Serial != serial || info.Slots != 9 || token.Weakness == "" {
		t.Fatalf("%+v, %v", info, err)
	}
	provision(t, token)
	must(t, token.Close())
	uri := strings.Replace(drivers.TokenURI(serial, module, "", ""), "?", ";token=another%20label?", 1) + strings.Replace(rest, "?module-path="+module, "", 1)
	again := open(t, uri)
	login(t, again)
	hasKey(t, again)
	types := again.Capabilities().Types
	if !slices.Contains(types, hsm.RSA2048) {
		t.Errorf("without an enrolment it makes %v", types)
	}
	known := hsm.NewSecret([]byte(hsm.DefaultPIN))
	if err := again.Login(t.Context(), known); !errors.Is(err, hsm.ErrDefaultPIN) {
		t.Errorf("the PIN of the manuals: %v", err)
	}
	if _, err := drivers.Open(t.Context(), uri); !errors.Is(err, hsm.ErrInUse) {
		t.Errorf("a second time: %v", err)
	}
	must(t, again.Close())

	// An enrolment restricts the token's own capabilities.
	record := enrol.NewRecord(info, time.Now(), []enrol.Result{{Type: hsm.ECDSAP256, Back: true}, {Type: hsm.RSA2048, Step: enrol.Unwrapping, Why: "refused"}})
	must(t, record.Write(folder+"/enrolment"))
	enrolled := open(t, uri+"&enrolment="+folder+"/enrolment")
	if types := enrolled.Capabilities().Types; !slices.Equal(types, []hsm.KeyType{hsm.ECDSAP256}) {
		t.Errorf("with an enrolment it makes %v", types)
	}
	must(t, enrolled.Close())
	to, err := drivers.OpenToEnrol(t.Context(), uri+"&enrolment="+folder+"/enrolment", nil)
	must(t, err)
	if !slices.Equal(to.Capabilities().Types, types) {
		t.Errorf("to be enrolled it makes %v", to.Capabilities().Types)
	}
	must(t, to.Close())
	record.Serial = "another"
	must(t, record.Write(folder+"/enrolment"))
	if _, err := drivers.OpenOrWait(t.Context(), uri+"&enrolment="+folder+"/enrolment", nil); !errors.Is(err, enrol.ErrOtherDevice) {
		t.Errorf("another token's enrolment: %v", err)
	}
}

// A host can wait for a token that is absent at first. Its capabilities are known once it is
// there.
func TestWaitForAToken(t *testing.T) {
	module := newTokens(t, "one")
	uri := "pkcs11:serial=" + serials(t, module)["one"] + "?module-path=" + module
	conf := os.Getenv("SOFTHSM2_CONF")
	hidden := conf + ".hidden"
	must(t, os.Rename(conf, hidden))
	write(t, conf, "directories.tokendir = "+t.TempDir()+"\n")
	if _, err := drivers.Open(t.Context(), uri); !errors.Is(err, hsm.ErrGone) {
		t.Fatalf("got %v", err)
	}
	token, err := drivers.OpenOrWait(t.Context(), uri, nil)
	must(t, err)
	defer token.Close()
	if _, err := token.Info(t.Context()); !errors.Is(err, hsm.ErrGone) {
		t.Errorf("got %v", err)
	}
	if c := token.Capabilities(); len(c.Types) != 0 || !slices.Equal(c.BlobKinds, []string{hsm.BlobPKCS11}) {
		t.Errorf("%+v", c)
	}
	must(t, os.Rename(hidden, conf))
	for deadline := time.Now().Add(5 * time.Minute); ; {
		_, err := token.Info(t.Context())
		if err == nil {
			break
		}
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
	}
	if len(token.Capabilities().Types) == 0 {
		t.Error("it was found, and makes no keys")
	}
}

// A token that its owner keeps is initialised with the owner's PIN and no SO-PIN, and keeps its
// label and its keys.
func TestPKCS11OfAnOwner(t *testing.T) {
	module := newTokens(t, "one")
	uri := "pkcs11:serial=" + serials(t, module)["one"] + "?initialised=yes&module-path=" + module
	token := open(t, uri)
	so, err := token.SOPIN(t.Context())
	must(t, err)
	must(t, hsm.CheckSOPIN(token.Device, so))
	must(t, token.Initialise(t.Context(), hsm.InitOptions{Label: "a node", PIN: hsm.NewSecret([]byte("271828")), SOPIN: so, Shares: 1}))
	if err := token.UnblockPIN(t.Context(), so, hsm.NewSecret([]byte("314159"))); !errors.Is(err, hsm.ErrBadPINFormat) {
		t.Errorf("an empty SO-PIN: %v", err)
	}
	must(t, token.Login(t.Context(), hsm.NewSecret([]byte("271828"))))
	if _, found := serials(t, module)["one"]; !found {
		t.Error("the token has lost its label")
	}
}

func TestPKCS11Refused(t *testing.T) {
	module := newTokens(t, "one", "two")
	const planted = "planted-secret-4711"
	for uri, want := range map[string]string{
		"pkcs11:":                              "path of the vendor's module",
		"pkcs11:serial=1":                      "path of the vendor's module",
		"pkcs11:" + planted:                    "must be name=value",
		"pkcs11:serial=?module-path=" + module: "serial is empty",
		"pkcs11:serial=1;serial=" + planted + "?module-path=" + module:       "more than once",
		"pkcs11:object=" + planted + "?module-path=" + module:                `unknown attribute "object"`,
		"pkcs11:token=a;pin-value=" + planted + "?module-path=" + module:     "pin-source=file:",
		"pkcs11:token=a?module-path=" + module + "&pin-value=" + planted:     "pin-source=file:",
		"pkcs11:token=a?module-path=" + module + "&so-pin-value=" + planted:  "so-pin-source=file:",
		"pkcs11:token=a?module-path=" + module + "&pin-source=" + planted:    "unknown source",
		"pkcs11:token=a?module-path=" + module + "&slots=" + planted:         "slots must be",
		"pkcs11:token=a?module-path=" + module + "&timeout=" + planted:       "timeout must be",
		"pkcs11:token=a?module-path=" + module + "&initialised=" + planted:   "initialised must be yes",
		"pkcs11:token=a?module-path=" + module + "&environment=A=" + planted: "environment must be",
		"pkcs11:token=a?module-name=" + planted:                              "module-path",
		"pkcs11:slot-id=" + planted + "?module-path=" + module:               "slot-id must be",
		"pkcs11:token=" + planted + " x?module-path=" + module:               "a space is %20",
		"pkcs11:token=" + planted + "%2?module-path=" + module:               "a space is %20",
		"pkcs11:token=a?module-path=/none/" + planted:                        "no such file",
		"pkcs11:token=a?module-path=" + module:                               "no token matches the URI",
		"pkcs11:model=SoftHSM%20v2?module-path=" + module:                    "more than one token matches",
	} {
		token, err := drivers.Open(t.Context(), uri)
		if err == nil || token.Device != nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v does not say %q", uri, err, want)
			continue
		}
		// The attributes of a token and the path of its module are not secret.
		if said := strings.ReplaceAll(err.Error(), drivers.Redact(uri), ""); strings.Contains(said, planted) {
			t.Errorf("%s: the error repeats a value: %v", uri, err)
		}
	}
	_, err := drivers.OpenOrWait(t.Context(), "pkcs11:token=one?module-path="+module, nil)
	if err == nil || !strings.Contains(err.Error(), "must specify the token's serial") {
		t.Errorf("a node's token by its label: %v", err)
	}
	if _, err := drivers.Open(t.Context(), "pkcs11:model=SoftHSM%20v2?module-path="+module); !errors.Is(err, pkcs11.ErrAmbiguous) {
		t.Errorf("got %v", err)
	}
}

// newTokens makes SoftHSM2 tokens with these labels, and returns the path of the module.
func newTokens(t *testing.T, labels ...string) (module string) {
	t.Helper()
	testtier.Programs(t, "softhsm2-util")
	return hsmtest.SoftHSM(t, "271828", "0123456789abcdef", labels...)
}
