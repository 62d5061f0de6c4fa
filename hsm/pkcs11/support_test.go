//go:build pkcs11 && linux

package pkcs11_test

import (
	"crypto/sha256"
	"os/exec"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

const (
	pin     = "648219"
	soPIN   = "3537363231383830"
	softHSM = "/usr/lib/softhsm/libsofthsm2.so"
)

// newTokens makes a folder with tokens of these labels. Every process that this test starts
// uses this folder.
func newTokens(t testing.TB, labels ...string) {
	t.Helper()
	newTokensWithPINs(t, pin, soPIN, labels...)
}

func newTokensWithPINs(t testing.TB, pin, soPIN string, labels ...string) {
	t.Helper()
	needs(t, "softhsm2-util")
	hsmtest.SoftHSM(t, pin, soPIN, labels...)
}

// needs marks a test that starts programs. Benchmarks belong to no tier.
func needs(t testing.TB, programs ...string) {
	t.Helper()
	if _, benchmark := t.(*testing.B); !benchmark {
		testtier.Programs(t, programs...)
	}
}

func run(t testing.TB, name string, arguments ...string) string {
	t.Helper()
	needs(t, name)
	out, err := exec.Command(name, arguments...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %v: %v\n%s", name, arguments, err, out)
	}
	return string(out)
}

// open is like openWithAllTypes, but by default omits the generic curves, whose tests take a quarter of a second.
func open(t testing.TB, options pkcs11.Options) *pkcs11.Device {
	t.Helper()
	if options.Types == nil {
		options.Types = slices.DeleteFunc(hsm.KeyTypes(), func(k hsm.KeyType) bool { return keytype.ByName(k).Generic })
	}
	return openWithAllTypes(t, options)
}

func openWithAllTypes(t testing.TB, options pkcs11.Options) *pkcs11.Device {
	t.Helper()
	if options.Module == "" {
		options.Module = softHSM
	}
	device, err := pkcs11.Open(t.Context(), options)
	must(t, err)
	t.Cleanup(func() { device.Close() })
	return device
}

// prepare initialises a token, logs in, imports the tests' DKEK, and makes a key in slot 1.
func prepare(t testing.TB, device hsm.Device) {
	t.Helper()
	must(t, device.Initialise(t.Context(), initOptions()))
	fillToken(t, device)
}

func initOptions() hsm.InitOptions {
	return hsm.InitOptions{Label: "a token", SOPIN: text(soPIN), PIN: text(pin), Shares: 1}
}

// fillToken is prepare for a token that is initialised.
func fillToken(t testing.TB, device hsm.Device) {
	t.Helper()
	must(t, device.Login(t.Context(), text(pin)))
	_, err := device.ImportShare(t.Context(), dkek())
	must(t, err)
	_, err = device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{Label: "a key", Tag: []byte("tag")})
	must(t, err)
}

func dkek() *hsm.Secret {
	sum := sha256.Sum256([]byte("the DKEK of tests"))
	return hsm.NewSecret(sum[:])
}

func text(s string) *hsm.Secret { return hsm.NewSecret([]byte(s)) }

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
