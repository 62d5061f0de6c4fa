package drivers_test

import (
	"bytes"
	"encoding/hex"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
)

func open(t *testing.T, uri string) hsm.Token {
	t.Helper()
	token, err := drivers.Open(t.Context(), uri)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { token.Close() })
	return token
}

// provision initialises a device with the PINs from its token's sources, and makes a key.
func provision(t *testing.T, token hsm.Token) {
	t.Helper()
	ctx := t.Context()
	pin, err := token.PIN(ctx)
	must(t, err)
	soPIN, err := token.SOPIN(ctx)
	must(t, err)
	must(t, token.Initialise(ctx, hsm.InitOptions{PIN: pin, SOPIN: soPIN, Shares: 1}))
	login(t, token)
	_, err = token.ImportShare(ctx, hsm.NewSecret(make([]byte, hsm.ShareSize)))
	must(t, err)
	_, err = token.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{Label: "kept"})
	must(t, err)
}

func login(t *testing.T, token hsm.Token) {
	t.Helper()
	pin, err := token.PIN(t.Context())
	must(t, err)
	must(t, token.Login(t.Context(), pin))
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func write(t *testing.T, path, content string) {
	t.Helper()
	must(t, os.WriteFile(path, []byte(content), 0o600))
}

func hasKey(t *testing.T, token hsm.Token) {
	t.Helper()
	objects, err := token.List(t.Context())
	if err != nil || len(objects) != 1 || objects[0].Label != "kept" {
		t.Errorf("%v, %v", objects, err)
	}
}

// A URI with only a folder works: PINs and seal secret are made automatically, and the token
// reports its weakness.
func TestFolder(t *testing.T) {
	folder := t.TempDir()
	token := open(t, "soft:"+folder)
	if !strings.Contains(token.Weakness, "one disk is the DKEK") {
		t.Errorf("weakness %q", token.Weakness)
	}
	provision(t, token)
	must(t, token.Close())
	for _, name := range []string{"device", "device.seal"} {
		info, err := os.Stat(filepath.Join(folder, name))
		if err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s: %v, %v", name, info, err)
		}
	}
	token = open(t, "soft:"+folder+"/device")
	login(t, token)
	hasKey(t, token)
	if _, err := drivers.Open(t.Context(), "soft:"+folder); !errors.Is(err, hsm.ErrInUse) {
		t.Errorf("a second open: %v", err)
	}
	must(t, token.Close())

	// Without its seal secret, the device cannot be opened, and no new secret is made.
	must(t, os.Remove(filepath.Join(folder, "device.seal")))
	if _, err := drivers.Open(t.Context(), "soft:"+folder); err == nil || !strings.Contains(err.Error(), "device.seal does not") {
		t.Errorf("a missing seal secret: %v", err)
	}
	if _, err := os.Stat(filepath.Join(folder, "device.seal")); err == nil {
		t.Error("a seal secret was made for a device that has another")
	}
}

func TestSources(t *testing.T) {
	folder, elsewhere := t.TempDir(), filepath.Join(t.TempDir(), "c++") // a plus is no blank
	if err := os.Mkdir(elsewhere, 0o700); err != nil {
		t.Fatal(err)
	}
	sources := map[string]string{"seal": strings.Repeat("5a", 32) + "\n", "pin": "123456\n", "so": "0011223344556677\n"}
	for name, content := range sources {
		write(t, filepath.Join(elsewhere, name), content)
	}
	uri := "soft:" + folder + "/d?slots=3&seal-source=file:" + elsewhere + "/seal&pin-source=file:" + elsewhere + "/pin&so-pin-source=file:" + elsewhere + "/so"
	token := open(t, uri)
	if token.PINDerived {
		t.Error("a PIN with a source is said to follow from the seal secret")
	}
	if token.Weakness != "" {
		t.Errorf("weakness %q of a device whose seal secret lies elsewhere", token.Weakness)
	}
	if info, err := token.Info(t.Context()); err != nil || info.Slots != 3 {
		t.Errorf("%+v, %v", info, err)
	}
	provision(t, token)
	must(t, token.Login(t.Context(), hsm.NewSecret([]byte("123456"))))
	must(t, token.UnblockPIN(t.Context(), hsm.NewSecret([]byte("0011223344556677")), hsm.NewSecret([]byte("123456"))))
	must(t, token.Close())
	if entries, _ := os.ReadDir(folder); len(entries) != 2 { // the device and its lock
		t.Errorf("%v lie in the folder", entries)
	}

	write(t, filepath.Join(elsewhere, "seal"), strings.Repeat("5b", 32))
	if _, err := drivers.Open(t.Context(), uri); !errors.Is(err, hsm.ErrStorage) || !strings.Contains(err.Error(), "wrong seal secret") {
		t.Errorf("another seal secret: %v", err)
	}
	write(t, filepath.Join(elsewhere, "seal"), strings.Repeat("5a", 32))
	token = open(t, uri)
	login(t, token)
	hasKey(t, token)
}

func openWith(t *testing.T, uri string, seal *hsm.Secret) hsm.Token {
	t.Helper()
	token, err := drivers.OpenWith(t.Context(), uri, seal)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { token.Close() })
	return token
}

func sealOf(b byte) *hsm.Secret { return hsm.NewSecret(bytes.Repeat([]byte{b}, 32)) }

// The host's seal secret also seals the device and is not stored next to it. When the host
// changes the secret, the device and its PINs follow.
func TestHostsSeal(t *testing.T) {
	folder := t.TempDir()
	uri := "soft:" + folder
	token := openWith(t, uri, sealOf(1))
	if token.Weakness != "" {
		t.Errorf("weakness %q", token.Weakness)
	}
	provision(t, token)
	for range 2 { // a repetition is harmless
		must(t, token.Reseal(t.Context(), sealOf(1), sealOf(2)))
		login(t, token)
	}
	must(t, token.Close())
	if entries, _ := os.ReadDir(folder); len(entries) != 2 { // the device and its lock
		t.Errorf("%v lie in the folder", entries)
	}
	if _, err := drivers.OpenWith(t.Context(), uri, sealOf(1)); !errors.Is(err, hsm.ErrStorage) {
		t.Errorf("under the former secret: %v", err)
	}
	token = openWith(t, uri, sealOf(2))
	login(t, token)
	hasKey(t, token)
	soPIN, err := token.SOPIN(t.Context())
	must(t, err)
	pin, err := token.PIN(t.Context())
	must(t, err)
	must(t, token.UnblockPIN(t.Context(), soPIN, pin))

	// If the process was killed before Reseal, the device is still opened with the former
	// secret, and Reseal is called later.
	must(t, token.Reseal(t.Context(), sealOf(2), sealOf(3)))
	login(t, token)
	hasKey(t, token)
}

// Reseal does not change a device that has a seal source of its own. If that source gives the
// host's secret, Reseal refuses, since it is unknown whether the source changes too.
func TestOwnSealSource(t *testing.T) {
	folder, elsewhere := t.TempDir(), t.TempDir()
	write(t, elsewhere+"/seal", strings.Repeat("05", 32))
	uri := "soft:" + folder + "?seal-source=file:" + elsewhere + "/seal"
	token := openWith(t, uri, sealOf(1))
	provision(t, token)
	must(t, token.Reseal(t.Context(), sealOf(1), sealOf(2)))
	if err := token.Reseal(t.Context(), sealOf(5), sealOf(2)); err == nil || !strings.Contains(err.Error(), "seal-source") {
		t.Errorf("the same secret from two sources: %v", err)
	}
	must(t, token.Close())
	token = open(t, uri)
	login(t, token)

	folder = t.TempDir()
	beside := open(t, "soft:"+folder)
	provision(t, beside)
	must(t, beside.Close())
	beside = openWith(t, "soft:"+folder, sealOf(1))
	login(t, beside)
	if beside.Reseal != nil || beside.Weakness == "" {
		t.Error("a device whose secret lies beside it depends on its host's")
	}
}

// A secret that a source does not have yet may be there later. Other errors stay.
func TestNoSecret(t *testing.T) {
	folder := t.TempDir()
	uri := "soft:" + folder + "?seal-source=file:" + folder + "/seal&pin-source=file:" + folder + "/pin"
	if _, err := drivers.Open(t.Context(), uri); !errors.Is(err, hsm.ErrNoSecret) {
		t.Errorf("no seal secret yet: %v", err)
	}
	write(t, folder+"/seal", "short")
	if _, err := drivers.Open(t.Context(), uri); err == nil || errors.Is(err, hsm.ErrNoSecret) {
		t.Errorf("a malformed seal secret: %v", err)
	}
	write(t, folder+"/seal", strings.Repeat("5a", 32))
	token := open(t, uri)
	if _, err := token.PIN(t.Context()); !errors.Is(err, hsm.ErrNoSecret) {
		t.Errorf("no PIN yet: %v", err)
	}
}

func TestMemory(t *testing.T) {
	token := open(t, "soft:?memory")
	if token.Weakness == "" {
		t.Error("a device in memory names no weakness")
	}
	provision(t, token)
	hasKey(t, token)
}

// Derived PINs differ between devices and look like PINs.
func TestDerivedPINs(t *testing.T) {
	seen := map[string]bool{}
	for range 2 {
		token := open(t, "soft:?memory")
		if !token.PINDerived {
			t.Error("a PIN without a source is not said to follow from the seal secret")
		}
		for _, source := range []hsm.Source{token.PIN, token.SOPIN} {
			pin, err := source(t.Context())
			must(t, err)
			pin.With(func(p []byte) {
				if seen[string(p)] || len(p) < 15 {
					t.Error("a derived PIN is short or repeats")
				}
				seen[string(p)] = true
			})
		}
	}
}

func TestRefused(t *testing.T) {
	folder := t.TempDir()
	const planted = "planted-secret-4711"
	for uri, want := range map[string]string{
		"soft:" + folder + "?pin-value=" + planted:                      "pin-source=file:",
		"soft:" + folder + "?so-pin-value=" + planted:                   "so-pin-source=file:",
		"soft:" + folder + "/d,pin-source=" + planted:                   "follow a ?",
		"soft:" + folder + "/d&so-pin-source=" + planted:                "follow a ?",
		"soft:" + folder + "?seal-source=file:/x,pin-source=" + planted: "follow a ?",
		"soft:" + folder + "?password=" + planted:                       "unknown parameter",
		"soft:" + folder + "?pin-source=" + planted:                     "unknown source",
		"soft:" + folder + "?seal-source=" + planted:                    "unknown source",
		"soft:" + folder + "?slots=" + planted:                          "slots must be a number",
		"soft:" + folder + "?slots=0":                                   "slots must be a number",
		"soft:" + folder + "?slots=1&slots=2":                           "more than once",
		"soft:" + folder + "?a;b":                                       "must be name=value",
		"soft:" + folder + "/%zz":                                       "escape",
		"soft:":                                                         "requires a path",
		"soft:" + folder + "?memory":                                    "combined with a path",
		"soft:?memory&seal-source=file:/x":                              "or seal-source",
		"soft:" + folder + "/none/device":                               "no such file",
		"soft:" + folder + "?seal-source=file:" + folder + "/none":      "no such file",
		"":                  "must begin with soft:",
		"/var/lib/a":        "must begin with soft:",
		"sofd:/" + planted:  "must begin with soft:",
		planted + ":device": "must begin with soft:",
	} {
		token, err := drivers.Open(t.Context(), uri)
		if err == nil {
			token.Close()
			t.Errorf("%s opens", uri)
			continue
		}
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v does not say %q", uri, err, want)
		}
		if strings.Contains(err.Error(), planted) {
			t.Errorf("%s: the error repeats a value: %v", uri, err)
		}
		if token.Device != nil {
			t.Errorf("%s: a refused token holds a device", uri)
		}
	}
	if entries, _ := os.ReadDir(folder); len(entries) != 0 {
		t.Errorf("refused URIs left %v", entries)
	}
}

func TestBadSealFile(t *testing.T) {
	folder := t.TempDir()
	write(t, filepath.Join(folder, "device.seal"), hex.EncodeToString(make([]byte, 31)))
	if _, err := drivers.Open(t.Context(), "soft:"+folder); err == nil || !strings.Contains(err.Error(), "seal secret") {
		t.Errorf("got %v", err)
	}
}

func TestRedact(t *testing.T) {
	for uri, want := range map[string]string{
		"soft:/var/lib/device":                                        "soft:/var/lib/device",
		"soft:/a=b/c?seal-source=file:/x&slots=4":                     "soft:/a=b/c?seal-source=file:/x&slots=4",
		"soft:?memory":                                                "soft:?memory",
		"soft:/d?pin-source=123456":                                   "soft:/d?pin-source=[redacted]",
		"soft:/d?pin-value=123456&slots=2":                            "soft:/d?pin-value=[redacted]&slots=2",
		"soft:/d?123456":                                              "soft:/d?[redacted]",
		"smartcard-hsm:serial=A?timeout=30s":                          "smartcard-hsm:serial=A?timeout=30s",
		"smartcard-hsm:serial=A?timeout=123456":                       "smartcard-hsm:serial=A?timeout=[redacted]",
		"soft:/d?x=1&pin-source=prompt":                               "soft:/d?x=[redacted]&pin-source=prompt",
		"pkcs11:123456?module-path=/m.so":                             "pkcs11:[redacted]?module-path=/m.so",
		"pkcs11:token=a?environment=HSM_PASSWORD,A":                   "pkcs11:token=a?environment=HSM_PASSWORD,A",
		"pkcs11:token=a;pin-value=123456;id=%01":                      "pkcs11:token=a;pin-value=[redacted];id=%01",
		"pkcs11:pin-value=123456?module-path=/m.so":                   "pkcs11:pin-value=[redacted]?module-path=/m.so",
		"smartcard-hsm:serial=DENK0100000?pin-source=credential:card": "smartcard-hsm:serial=DENK0100000?pin-source=credential:card",
		"": "",
	} {
		if got := drivers.Redact(uri); got != want {
			t.Errorf("Redact(%q) = %q, want %q", uri, got, want)
		}
	}
}

// A token's URI can hold any name that the vendor gave the token.
func TestTokenURI(t *testing.T) {
	uri := drivers.TokenURI("1 %;&=?é", "/usr/lib/a&b?.so", "file:/a b", "prompt")
	if want := "pkcs11:serial=1%20%25%3B%26=%3F%C3%A9?module-path=/usr/lib/a%26b%3F.so&pin-source=file:/a%20b&so-pin-source=prompt"; uri != want {
		t.Errorf("%s is not %s", uri, want)
	}
	for uri, want := range map[string]string{
		uri: "/usr/lib/a&b?.so", "pkcs11:?module-path=/a&unknown=1": "", "pkcs11:token=a": "",
		"pkcs11:model=v2%00%00;token=a%00?module-path=/m": "/m", "soft:/a?module-path=/b": "",
	} {
		if got := drivers.ModuleOf(uri); got != want {
			t.Errorf("%s has module %q", uri, got)
		}
	}
}

func TestFailedResealRetainsTheDerivedPIN(t *testing.T) {
	token := openWith(t, "soft:"+t.TempDir(), sealOf(1))
	before, err := token.PIN(t.Context())
	must(t, err)
	must(t, token.Close())
	if err := token.Reseal(t.Context(), sealOf(1), sealOf(2)); !errors.Is(err, hsm.ErrGone) {
		t.Fatalf("Reseal of a closed device returned %v, want ErrGone", err)
	}
	after, err := token.PIN(t.Context())
	must(t, err)
	if !after.Equal(before) {
		t.Error("the derived PIN changed although the device was not resealed")
	}
}
