//go:build pkcs11 && linux

package drivers_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// blankCard puts a blank card into the n-th reader, and waits until the driver finds it there.
func blankCard(t *testing.T, rig *pcsctest.Rig, n int) (serial string) {
	t.Helper()
	card, err := applet.New(applet.Options{})
	must(t, err)
	t.Cleanup(func() { card.Close() })
	pull, err := rig.Plug(context.Background(), n, card)
	must(t, err)
	t.Cleanup(pull)
	for deadline := time.Now().Add(5 * time.Minute); ; {
		readers, err := drivers.Readers(t.Context())
		must(t, err)
		for _, r := range readers {
			if r.Serial == card.Serial() && r.SmartCardHSM && r.Occupied && r.LooksRight() && r.Err == nil && strings.HasPrefix(r.Name, pcsctest.Reader(n)) {
				return r.Serial
			}
		}
		if time.Now().After(deadline) {
			t.Fatalf("%s is not in %+v", card.Serial(), readers)
		}
	}
}

// newRig starts a pcscd, which all processes that this test starts use.
func newRig(t *testing.T, readers int) *pcsctest.Rig {
	t.Helper()
	testtier.Root(t)
	testtier.Programs(t, "pcscd")
	rig, err := pcsctest.Start(readers)
	must(t, err)
	t.Cleanup(func() { must(t, rig.Close()) })
	t.Setenv("PCSCLITE_CSOCK_NAME", rig.Socket())
	return rig
}

// A card is opened by its serial. Its PINs come from the sources in the URI.
func TestSmartcard(t *testing.T) {
	rig := newRig(t, 2)
	blankCard(t, rig, 0)
	serial := blankCard(t, rig, 1)
	folder := t.TempDir()
	write(t, filepath.Join(folder, "pin"), "271828\n")
	write(t, filepath.Join(folder, "so-pin"), "0123456789abcdef\n")
	bare := "smartcard-hsm:serial=" + serial + "?timeout=30s&pin-source=file:" + folder + "/pin&so-pin-source=file:" + folder + "/so-pin"
	enrolled(t, bare, folder)
	uri := bare + "&enrolment=" + folder + "/enrolment"

	token := open(t, uri)
	info, err := token.Info(t.Context())
	if err != nil || info.Serial != serial || info.State != hsm.Blank {
		t.Fatalf("%+v, %v", info, err)
	}
	provision(t, token)
	if _, err := drivers.Open(t.Context(), uri); !errors.Is(err, hsm.ErrInUse) {
		t.Errorf("a second time: %v", err)
	}
	readers, err := drivers.Readers(t.Context())
	must(t, err)
	used := 0
	for _, r := range readers {
		if errors.Is(r.Err, hsm.ErrInUse) && r.LooksRight() && r.Serial == serial {
			used++
		}
	}
	if used != 1 {
		t.Errorf("%+v", readers)
	}
	must(t, token.Close())

	again := open(t, uri)
	login(t, again)
	hasKey(t, again)
	_, err = drivers.Open(t.Context(), "smartcard-hsm:serial=DENK0100000") // the other card is in use
	if !errors.Is(err, hsm.ErrGone) || !strings.Contains(err.Error(), serial) || !strings.Contains(err.Error(), "DENK0100000") {
		t.Errorf("got %v", err)
	}
	must(t, again.Close())
}

// enrolled writes an enrolment of the card in which only P-256 was restored. Without an
// enrolment the card makes no keys. With one for another card or firmware it cannot be opened.
func enrolled(t *testing.T, uri, folder string) {
	t.Helper()
	token := open(t, uri)
	if types := token.Capabilities().Types; len(types) != 0 {
		t.Errorf("without an enrolment it makes %v", types)
	}
	info, err := token.Info(t.Context())
	must(t, err)
	must(t, token.Close())
	results := []enrol.Result{{Type: hsm.ECDSAP256, Back: true}, {Type: hsm.RSA4096, Step: enrol.Unwrapping, Why: "refused"}}
	other := info
	other.Firmware = "0.1"
	must(t, enrol.NewRecord(other, time.Now(), results).Write(filepath.Join(folder, "other")))
	_, err = drivers.Open(t.Context(), uri+"&enrolment="+folder+"/other")
	if !errors.Is(err, enrol.ErrOtherDevice) || cause.Of(err) != cause.EnrolmentMismatch {
		t.Errorf("an enrolment of another firmware: %v", err)
	}
	if _, err = drivers.Open(t.Context(), uri+"&enrolment="+folder+"/none"); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("no enrolment: %v", err)
	}
	must(t, enrol.NewRecord(info, time.Now(), results).Write(filepath.Join(folder, "enrolment")))
	token = open(t, uri+"&enrolment="+folder+"/enrolment")
	if types := token.Capabilities().Types; !slices.Equal(types, []hsm.KeyType{hsm.ECDSAP256}) {
		t.Errorf("with an enrolment it makes %v", types)
	}
	must(t, token.Close())
	for file, hasFailedType := range map[string]bool{"enrolment": false, "none": true} {
		token, err = drivers.OpenScratch(t.Context(), uri+"&enrolment="+folder+"/"+file)
		must(t, err)
		if c := token.Capabilities(); c.Supports(hsm.RSA4096) != hasFailedType || !c.Supports(hsm.ECDSAP384) {
			t.Errorf("as a scratch card with the file %q it has %v", file, c.Types)
		}
		must(t, token.Close())
	}
	token, err = drivers.OpenToEnrol(t.Context(), uri+"&enrolment="+folder+"/other", nil)
	must(t, err)
	if types := token.Capabilities().Types; !slices.Contains(types, hsm.RSA4096) || !slices.Contains(types, hsm.ECDSAP192) {
		t.Errorf("to be enrolled it makes %v", types)
	}
	o := hsm.InitOptions{PIN: hsm.NewSecret([]byte(hsm.DefaultPIN)), SOPIN: hsm.NewSecret([]byte(hsm.DefaultSOPIN)), Shares: 1}
	if err := token.Initialise(t.Context(), o); !errors.Is(err, hsm.ErrDefaultPIN) {
		t.Errorf("with the PINs of the manuals: %v", err)
	}
	must(t, token.Close())
}

// A host can wait for its card. Until the card is in a reader, every call fails and gives the
// reason. Another card in a reader is only asked for its identity.
func TestWaitForACard(t *testing.T) {
	card, err := applet.New(applet.Options{})
	must(t, err)
	t.Cleanup(func() { card.Close() })
	folder := t.TempDir()
	uri := "smartcard-hsm:serial=" + card.Serial()
	info := hsm.Info{Kind: "smartcard-hsm", Serial: card.Serial(), Firmware: "1"}
	must(t, enrol.NewRecord(info, time.Now(), []enrol.Result{{Type: hsm.ECDSAP256, Back: true}}).Write(filepath.Join(folder, "other")))
	gone := func(token hsm.Token, why error) {
		t.Helper()
		_, infoErr := token.Info(t.Context())
		loginErr := token.Login(t.Context(), hsm.NewSecret([]byte("271828")))
		for _, err := range []error{infoErr, loginErr} {
			var known *hsm.Error
			if !errors.Is(err, hsm.ErrGone) || !errors.Is(err, why) || !errors.As(err, &known) || !strings.Contains(err.Error(), card.Serial()) {
				t.Errorf("the card is away, and it says %v", err)
			}
		}
	}

	t.Setenv("PCSCLITE_CSOCK_NAME", folder+"/none")
	token, err := drivers.OpenOrWait(t.Context(), uri, nil)
	must(t, err)
	gone(token, pcsc.ErrNoService)
	// The form of a card's PINs is known without the card.
	pin := func(length int) *hsm.Secret { return hsm.NewSecret([]byte("271828182845904523"[:length])) }
	if err := errors.Join(hsm.CheckPIN(token.Device, pin(16)), hsm.CheckSOPIN(token.Device, pin(16))); err != nil {
		t.Errorf("PINs that a card accepts: %v", err)
	}
	if hsm.CheckPIN(token.Device, pin(5)) == nil || hsm.CheckPIN(token.Device, pin(17)) == nil || hsm.CheckSOPIN(token.Device, pin(6)) == nil {
		t.Error("accepted a PIN that no card has")
	}
	must(t, token.Close())

	rig := newRig(t, 2)
	blankCard(t, rig, 0)
	token, err = drivers.OpenOrWait(t.Context(), uri, nil)
	must(t, err)
	defer token.Close()
	gone(token, hsm.ErrGone)
	pull, err := rig.Plug(context.Background(), 1, card)
	must(t, err)
	t.Cleanup(pull)
	for deadline := time.Now().Add(5 * time.Minute); ; {
		found, err := token.Info(t.Context())
		if err == nil && found.Serial == card.Serial() && found.State == hsm.Blank {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("%+v, %v", found, err)
		}
	}
	if _, err := drivers.OpenOrWait(t.Context(), uri+"?enrolment="+folder+"/none", nil); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("no enrolment: %v", err)
	}
	must(t, token.Close())
	if _, err := token.Info(t.Context()); !errors.Is(err, hsm.ErrGone) {
		t.Errorf("closed: %v", err)
	}
	if _, err := drivers.OpenOrWait(t.Context(), uri+"?enrolment="+folder+"/other", nil); !errors.Is(err, enrol.ErrOtherDevice) {
		t.Errorf("an enrolment of another firmware: %v", err)
	}

	token = open(t, uri)
	pull()
	select {
	case <-token.Pulled:
	case <-time.After(5 * time.Minute):
		t.Error("the host is not told that the card was pulled")
	}
}

func TestSmartcardRefused(t *testing.T) {
	t.Setenv("PCSCLITE_CSOCK_NAME", t.TempDir()+"/none")
	const planted = "planted-secret-4711"
	for uri, want := range map[string]string{
		"smartcard-hsm:":                                  "by its serial alone",
		"smartcard-hsm:serial=":                           "by its serial alone",
		"smartcard-hsm:serial=A;serial=B":                 "by its serial alone",
		"smartcard-hsm:label=" + planted:                  "by its serial alone",
		"smartcard-hsm:serial=A;pin-value=" + planted:     "pin-source=file:",
		"smartcard-hsm:serial=A?pin-value=" + planted:     "pin-source=file:",
		"smartcard-hsm:serial=A?pin-source=" + planted:    "unknown source",
		"smartcard-hsm:serial=A?so-pin-source=" + planted: "unknown source",
		"smartcard-hsm:serial=A?timeout=" + planted:       "timeout must be",
		"smartcard-hsm:serial=A?timeout=10ms":             "timeout must be",
		"smartcard-hsm:serial=A?timeout=20s":              "systemctl start pcscd",
		"smartcard-hsm:serial=A?slots=3":                  "unknown parameter",
	} {
		token, err := drivers.Open(t.Context(), uri)
		if err == nil || token.Device != nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), planted) {
			t.Errorf("%s: %v does not say %q", uri, err, want)
		}
	}
	if _, err := drivers.Readers(t.Context()); !errors.Is(err, pcsc.ErrNoService) {
		t.Errorf("got %v", err)
	}
}
