//go:build pkcs11 && linux

package pkcs11_test

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/subtle"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// vendors are the tokens that testdata emulates and that can be members of a cluster, with PINs
// as each takes them.
var vendors = map[string]struct {
	pin, soPIN  string
	initialised bool // by its owner
	environment map[string]string
}{
	"opencryptoki": {pin: "12345678", soPIN: "87654321"},
	"kryoptic":     {pin: "correct horse", soPIN: "battery staple", environment: map[string]string{"KRYOPTIC_CONF": os.DevNull}},
	"luna":         {pin: "officer 1", soPIN: "partition owner"},
	"cknfast": {
		pin: "a softcard", soPIN: "a world's", initialised: true, environment: map[string]string{"CKNFAST_OVERRIDE_SECURITY_ASSURANCES": "import"},
	},
	"cloudhsm": {pin: "custodian:password", soPIN: "not for modules", initialised: true},
}

// tokenLife is a token of one vendor, with the DKEK of tests.
type tokenLife struct {
	*testing.T
	options pkcs11.Options
	pin     string
	soPIN   string
	device  *pkcs11.Device
}

// begin initialises the token, logs in, and imports two shares. Some tokens let only their user
// find out what they can do, so begin logs in before, too.
func (l *tokenLife) begin() {
	l.Helper()
	ctx := l.Context()
	l.device = open(l, l.options)
	must(l, l.device.Login(ctx, text(l.pin)))
	must(l, l.device.Initialise(ctx, hsm.InitOptions{Label: "a node", SOPIN: text(l.soPIN), PIN: text(l.pin), Shares: 2}))
	must(l, l.device.Login(ctx, text(l.pin)))
	first, second := bytes.Repeat([]byte{7}, hsm.ShareSize), make([]byte, hsm.ShareSize)
	dkek().With(func(sum []byte) { subtle.XORBytes(second, sum, first) })
	for _, share := range [][]byte{first, second} {
		_, err := l.device.ImportShare(ctx, hsm.NewSecret(share))
		must(l, err)
	}
	if status, err := l.device.DKEK(ctx); err != nil || status.Missing != 0 || status.Shares != 2 {
		l.Fatalf("%+v, %v", status, err)
	}
}

// works uses a key, and checks the result with the public key that it was made with.
func (l *tokenLife) works(slot hsm.Slot, made hsm.Object) {
	l.Helper()
	ctx := l.Context()
	switch public := made.Public.(type) {
	case *ecdsa.PublicKey:
		signature, err := l.device.Sign(ctx, slot, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
		if must(l, err); !ecdsa.VerifyASN1(public, digest, signature) {
			l.Errorf("%s: a signature of another key", made.Type)
		}
	case *rsa.PublicKey:
		signature, err := l.device.Sign(ctx, slot, digest, hsm.SignOptions{Scheme: hsm.PKCS1v15, Hash: crypto.SHA256})
		must(l, err)
		must(l, rsa.VerifyPKCS1v15(public, crypto.SHA256, digest, signature))
	default:
		one, err := l.device.Seal(ctx, slot, []byte("a text"), []byte("more"))
		must(l, err)
		two, err := l.device.Seal(ctx, slot, []byte("a text"), []byte("more"))
		must(l, err)
		if opened, err := l.device.Open(ctx, slot, one, []byte("more")); err != nil || string(opened) != "a text" || bytes.Equal(one[:12], two[:12]) {
			l.Errorf("AES-GCM: %q, %v, nonces %x and %x", opened, err, one[:12], two[:12])
		}
	}
}

// restart closes the token and opens it in another process.
func (l *tokenLife) restart() {
	l.Helper()
	must(l, l.device.Close())
	l.device = open(l, l.options)
	if info, err := l.device.Info(l.Context()); err != nil || info.State != hsm.Ready || info.Serial != l.options.Serial {
		l.Errorf("%+v, %v", info, err)
	}
	must(l, l.device.Login(l.Context(), text(l.pin)))
}

// Each vendor's token gets a DKEK, makes keys, gives them to another token of its kind, has them
// after a restart, and says when it is full.
func TestTokensOfVendors(t *testing.T) {
	types := []hsm.KeyType{hsm.ECDSAP256, hsm.AES256, hsm.RSA2048}
	for name, v := range vendors {
		t.Run(name, func(t *testing.T) {
			for name, value := range v.environment {
				t.Setenv(name, value)
			}
			newTokensWithPINs(t, v.pin, v.soPIN, "one", "two")
			owners := func(arguments ...string) string {
				return run(t, "pkcs11-tool", append([]string{"--module", softHSM, "--token-label", "one", "--login", "--pin", v.pin}, arguments...)...)
			}
			module := built(t, name)
			found, err := pkcs11.List(t.Context(), module)
			must(t, err)
			lives := map[string]*tokenLife{}
			for _, f := range found {
				options := pkcs11.Options{Module: module, Serial: f.Serial, Initialised: v.initialised}
				lives[f.Token] = &tokenLife{T: t, pin: v.pin, soPIN: v.soPIN, options: options}
			}
			one, two := lives["one"], lives["two"]
			if v.initialised {
				owners("--keypairgen", "--key-type", "EC:prime256v1", "--label", "the owner's", "--id", "01")
			}
			one.begin()
			two.begin()
			made := make([]hsm.Object, len(types))
			for i, keyType := range types {
				slot := hsm.Slot(1 + i)
				made[i], err = one.device.Generate(t.Context(), slot, keyType, hsm.Attributes{Label: string(keyType), Tag: []byte("tag")})
				must(t, err)
				one.works(slot, made[i])
				blob, err := one.device.Wrap(t.Context(), slot, "")
				must(t, err)
				_, err = two.device.Unwrap(t.Context(), slot+10, blob, hsm.Attributes{Type: keyType})
				must(t, err)
				two.works(slot+10, made[i])
			}
			one.restart()
			objects, err := one.device.List(t.Context())
			if err != nil || len(objects) != len(types) {
				t.Errorf("%d keys of %d after a restart, %v", len(objects), len(types), err)
			}
			for i := range made {
				one.works(hsm.Slot(1+i), made[i])
			}
			must(t, os.WriteFile(module+".room", []byte("0\n"), 0o600))
			_, err = one.device.Generate(t.Context(), 9, hsm.ECDSAP256, hsm.Attributes{})
			wants(t, err, hsm.ErrFull)
			one.works(1, made[0])
			must(t, os.Remove(module+".room"))

			must(t, one.device.Close())
			one.begin()
			if objects, err := one.device.List(t.Context()); err != nil || len(objects) != 0 {
				t.Errorf("%d keys after an initialisation, %v", len(objects), err)
			}
			if !v.initialised {
				return
			}
			if left := owners("--list-objects"); strings.Count(left, "the owner's") != 2 {
				t.Errorf("the owner's keys are gone:\n%s", left)
			}
		})
	}
}
