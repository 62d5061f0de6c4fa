//go:build pkcs11 && linux

package drivers_test

import (
	"context"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/enrol"
)

// The URI says what the reader can do. With short lengths only, a card that takes no chains works
// too, as far as its commands are short.
func TestLimitsOfAReader(t *testing.T) {
	rig := newRig(t, 1)
	card, err := applet.New(applet.Options{Quirks: applet.Quirks{MaxCommand: 261, MaxAnswer: 258, NoChains: true}})
	must(t, err)
	t.Cleanup(func() { card.Close() })
	pull, err := rig.Plug(context.Background(), 0, card)
	must(t, err)
	t.Cleanup(pull)
	folder := t.TempDir()
	write(t, filepath.Join(folder, "pin"), "271828")
	write(t, filepath.Join(folder, "so-pin"), "0123456789abcdef")
	uri := "smartcard-hsm:serial=" + card.Serial() + "?max-command=261&max-answer=258" +
		"&pin-source=file:" + folder + "/pin&so-pin-source=file:" + folder + "/so-pin"
	token, err := drivers.OpenToEnrol(t.Context(), uri, nil)
	must(t, err)
	defer token.Close()
	provision(t, token)
	blob, err := token.Wrap(t.Context(), 1, "")
	must(t, err)
	object, err := token.Unwrap(t.Context(), 2, blob, hsm.Attributes{Label: "again"})
	if err != nil || object.Public == nil {
		t.Errorf("%+v, %v", object, err)
	}
}

func TestBadLimitsOfAReader(t *testing.T) {
	const planted = "planted-secret-4711"
	for parameter, want := range map[string]string{
		"max-command=" + planted: "max-command must be", "max-command=260": "max-command must be", "max-answer=257": "max-answer must be",
		"max-answer=65536": "max-answer must be", "chains=" + planted: "chains must be yes",
	} {
		_, err := drivers.Open(t.Context(), "smartcard-hsm:serial=A?"+parameter)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), planted) {
			t.Errorf("%s: %v does not say %q", parameter, err, want)
		}
	}
	uri := "smartcard-hsm:serial=A?max-command=1014&max-answer=499&chains=yes"
	if got := drivers.Redact(uri); got != uri {
		t.Errorf("shown as %s", got)
	}
	if got := drivers.Redact("smartcard-hsm:serial=A?max-command=" + planted); strings.Contains(got, planted) {
		t.Errorf("shown as %s", got)
	}
}

// A card whose firmware makes weak AES keys says so. An enrolment finds that it makes none, and it
// holds those that were made elsewhere, also while it is absent.
func TestCardWithWeakFirmware(t *testing.T) {
	rig := newRig(t, 1)
	card, err := applet.New(applet.Options{Quirks: applet.Quirks{Firmware: "3.2"}})
	must(t, err)
	t.Cleanup(func() { card.Close() })
	pull, err := rig.Plug(context.Background(), 0, card)
	must(t, err)
	folder := t.TempDir()
	write(t, filepath.Join(folder, "pin"), "271828")
	write(t, filepath.Join(folder, "so-pin"), "0123456789abcdef")
	uri := "smartcard-hsm:serial=" + card.Serial() + "?pin-source=file:" + folder + "/pin&so-pin-source=file:" + folder + "/so-pin"
	token, err := drivers.OpenToEnrol(t.Context(), uri, nil)
	must(t, err)
	provision(t, token)
	results, err := enrol.Probe(t.Context(), token.Device, []hsm.KeyType{hsm.ECDSAP256, hsm.AES256}, nil)
	must(t, err)
	info, err := token.Info(t.Context())
	must(t, err)
	must(t, token.Close())
	if !results[0].Back || results[1].Back {
		t.Errorf("%+v", results)
	}
	must(t, enrol.NewRecord(info, time.Now(), results).Write(filepath.Join(folder, "enrolment")))
	check := func(token hsm.Token) {
		t.Helper()
		c := token.Capabilities()
		if !c.Makes(hsm.ECDSAP256) || c.Makes(hsm.AES256) || !c.Supports(hsm.AES256) || c.Supports(hsm.AES128) ||
			!strings.Contains(token.Weakness, "firmware 3.2") {
			t.Errorf("%+v, weakness %q", c, token.Weakness)
		}
	}
	token = open(t, uri+"&enrolment="+folder+"/enrolment")
	check(token)
	must(t, token.Close())
	pull()
	token, err = drivers.OpenOrWait(t.Context(), uri+"&enrolment="+folder+"/enrolment", nil)
	must(t, err)
	check(token)
	must(t, token.Close())
}
