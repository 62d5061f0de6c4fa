//go:build pkcs11 && linux

package pkcs11_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	vendor "github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// trouble is a module that passes calls on to SoftHSM2 and can be told to fail: see
// testdata/trouble.c.
type trouble struct{ path string }

func newTrouble(t testing.TB) trouble {
	t.Helper()
	return trouble{built(t, "trouble")}
}

// at makes the next call of a function fail.
func (m trouble) at(t testing.TB, function, what string) {
	t.Helper()
	must(t, os.WriteFile(m.path+".new", []byte(function+" "+what), 0o600))
	must(t, os.Rename(m.path+".new", m.path+".trouble"))
}

// over ends the fault, and reports whether it happened.
func (m trouble) over() (came bool) { return os.Remove(m.path+".trouble") != nil }

// hide removes mechanisms from the token's list.
func (m trouble) hide(t testing.TB, mechanisms ...uint) {
	t.Helper()
	var out strings.Builder
	for _, h := range mechanisms {
		fmt.Fprintf(&out, "%x\n", h)
	}
	must(t, os.WriteFile(m.path+".hidden", []byte(out.String()), 0o600))
}

// room limits how many more objects the token can store.
func (m trouble) room(t testing.TB, objects int) {
	t.Helper()
	must(t, os.WriteFile(m.path+".room", fmt.Appendf(nil, "%d\n", objects), 0o600))
}

// flag adds flags to those that the token reports.
func (m trouble) flag(t testing.TB, flags uint) {
	t.Helper()
	must(t, os.WriteFile(m.path+".flags", fmt.Appendf(nil, "%x", flags), 0o600))
}

// limit says how many sessions the token allows.
func (m trouble) limit(t testing.TB, sessions int) {
	t.Helper()
	must(t, os.WriteFile(m.path+".limit", fmt.Appendf(nil, "%d", sessions), 0o600))
}

// disguise hides that the token is software.
func (m trouble) disguise(t testing.TB) {
	t.Helper()
	must(t, os.WriteFile(m.path+".maker", nil, 0o600))
}

var digest = make([]byte, sha256.Size)

func sign(ctx context.Context, device hsm.Device) error {
	_, err := device.Sign(ctx, 1, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	return err
}

// sentinels are hsm's errors that a call may end with.
var sentinels = []error{
	hsm.ErrNotLoggedIn, hsm.ErrPINBlocked, hsm.ErrBadPINFormat, hsm.ErrNotInitialised, hsm.ErrSharesMissing, hsm.ErrNoBackup,
	hsm.ErrNoKey, hsm.ErrSlotUsed, hsm.ErrFull, hsm.ErrUnsupported, hsm.ErrWrongState, hsm.ErrWrongDKEK, hsm.ErrBadBlob,
	hsm.ErrBadInput, hsm.ErrTooLarge, hsm.ErrDecryption, hsm.ErrGone, hsm.ErrInUse,
}

// known checks that an error gives hsm's reason why nothing was done, or says that the outcome
// is unknown.
func known(t testing.TB, what string, err error) {
	t.Helper()
	var refused *hsm.Error
	var wrong *hsm.PINError
	if !errors.As(err, &refused) || errors.As(err, &wrong) {
		return
	}
	for _, sentinel := range sentinels {
		if errors.Is(err, sentinel) {
			return
		}
	}
	t.Errorf("%s: %v says that nothing was done, but has no cause of hsm's list", what, err)
}

// A signature succeeds even if the token loses its sessions or state between two calls, or if
// the module crashes. If the module hangs, the call fails and the next one succeeds.
func TestTroubleWithAToken(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path, Timeout: 5 * time.Second})
	prepare(t, device)
	must(t, sign(t.Context(), device))
	for _, c := range []struct {
		function, what string
		want           error // nil: the call succeeds
	}{
		{"C_SignInit", "sessions", nil},
		{"C_SignInit", "finalize", nil},
		{"C_SignInit", "return 32", nil}, // device removed
		{"C_Sign", "return 32", nil},
		{"C_Sign", "return 30", nil},     // device error
		{"C_Sign", "return e0", nil},     // token not present
		{"C_Sign", "return b3", nil},     // session handle invalid
		{"C_Sign", "return 101", nil},    // user not logged in
		{"C_SignInit", "return 60", nil}, // key handle invalid
		{"C_Sign", "crash", nil},         // repeated by the next helper: a second signature does no harm
		{"C_Sign", "hang", pkcs11.ErrSilent},
	} {
		module.at(t, c.function, c.what)
		err := sign(t.Context(), device)
		if !errors.Is(err, c.want) {
			t.Errorf("%s %s: got %v, want %v", c.function, c.what, err, c.want)
		}
		if !module.over() {
			t.Errorf("%s %s: it was not called", c.function, c.what)
		}
		if err := sign(t.Context(), device); err != nil {
			t.Errorf("after %s %s: %v", c.function, c.what, err)
		}
	}
}

// Whatever code a module returns from these functions, the call ends in an error that says
// whether the outcome is known, and the next call works.
func TestEveryCode(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	ctx := t.Context()
	blob, err := device.Wrap(ctx, 1, "")
	must(t, err)
	empty := func(slot hsm.Slot) { // whether or not a key was made
		if err := device.Delete(ctx, slot); err != nil && !errors.Is(err, hsm.ErrNoKey) {
			t.Errorf("delete: %v", err)
		}
	}
	uses := map[string]func() error{
		"C_Sign": func() error { return sign(ctx, device) },
		"C_GenerateKeyPair": func() error {
			defer empty(2)
			_, err := device.Generate(ctx, 2, hsm.ECDSAP256, hsm.Attributes{})
			return err
		},
		"C_UnwrapKey": func() error {
			defer empty(3)
			_, err := device.Unwrap(ctx, 3, blob, hsm.Attributes{})
			return err
		},
		"C_WrapKey":         func() error { _, err := device.Wrap(ctx, 1, ""); return err },
		"C_FindObjectsInit": func() error { _, err := device.List(ctx); return err },
		"C_GetTokenInfo":    func() error { _, err := device.Info(ctx); return err },
		"C_Login":           func() error { return device.Login(ctx, text(pin)) },
	}
	codes := codesOf(t)
	if testing.Short() {
		codes = codes[:10]
	}
	for function, use := range uses {
		for _, code := range codes {
			for _, when := range []string{"return", "after"} {
				if when == "after" && function != "C_GenerateKeyPair" && function != "C_UnwrapKey" {
					continue
				}
				what := fmt.Sprintf("%s %s %s", function, when, code)
				module.at(t, function, when+" "+code)
				known(t, what, use())
				if !module.over() {
					t.Errorf("%s: it was not called", what)
				}
				if function == "C_Login" {
					must(t, device.Login(ctx, text(pin)))
				}
				if err := use(); err != nil {
					t.Fatalf("after %s: %v", what, err)
				}
			}
		}
	}
	objects, err := device.List(ctx)
	if err != nil || len(objects) != 1 {
		t.Errorf("%d keys of 1 are left, %v", len(objects), err)
	}
}

// A token whose disk is full reports a storage error, not a damaged blob, and its keys still
// work.
func TestATokenWithoutRoom(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	blob, err := device.Wrap(t.Context(), 1, "")
	must(t, err)
	for objects := range 2 {
		module.room(t, objects)
		_, err := device.Generate(t.Context(), 2, hsm.ECDSAP256, hsm.Attributes{})
		wants(t, err, hsm.ErrStorage)
		module.room(t, objects)
		_, err = device.Unwrap(t.Context(), 3, blob, hsm.Attributes{})
		wants(t, err, hsm.ErrStorage)
		must(t, sign(t.Context(), device))
	}
	module.room(t, 20)
	damaged := bytes.Clone(blob)
	damaged[len(damaged)-1] ^= 1
	_, err = device.Unwrap(t.Context(), 3, damaged, hsm.Attributes{})
	wants(t, err, hsm.ErrBadBlob)
	_, err = device.Unwrap(t.Context(), 3, blob, hsm.Attributes{})
	must(t, err)
	_, err = device.Generate(t.Context(), 2, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
	if objects, err := device.List(t.Context()); err != nil || len(objects) != 3 {
		t.Errorf("%d keys of 3, %v", len(objects), err)
	}
}

// codesOf returns all error codes of the standard's header, in hexadecimal.
func codesOf(t testing.TB) (codes []string) {
	t.Helper()
	headers := strings.TrimSpace(run(t, "go", "list", "-m", "-f", "{{.Dir}}", "github.com/miekg/pkcs11"))
	content, err := os.ReadFile(filepath.Join(headers, "pkcs11t.h"))
	must(t, err)
	for line := range strings.Lines(string(content)) {
		fields := strings.Fields(line)
		if len(fields) >= 3 && fields[0] == "#define" && strings.HasPrefix(fields[1], "CKR_") && fields[1] != "CKR_OK" {
			codes = append(codes, strings.TrimRight(strings.TrimPrefix(fields[2], "0x"), "UL"))
		}
	}
	if len(codes) < 80 {
		t.Fatalf("%d codes", len(codes))
	}
	return codes
}

// If the PIN was changed elsewhere, the old PIN is rejected once, when the driver logs in again
// automatically. It is not sent again.
func TestRejectedPINIsNotSentAgain(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	run(t, "pkcs11-tool", "--module", softHSM, "--token-label", "a token", "--login", "--pin", pin, "--change-pin", "--new-pin", "111111")
	t.Run("who needs no login has no part in it", func(t *testing.T) {
		other := open(t, pkcs11.Options{Module: module.path})
		must(t, other.Login(t.Context(), text("111111")))
		run(t, "pkcs11-tool", "--module", softHSM, "--token-label", "a token", "--login", "--pin", "111111", "--change-pin", "--new-pin", "222222")
		module.at(t, "C_GetTokenInfo", "return 190")
		if info, err := other.Info(t.Context()); err != nil || info.LoggedIn {
			t.Errorf("%+v, %v", info, err)
		}
		run(t, "pkcs11-tool", "--module", softHSM, "--token-label", "a token", "--login", "--pin", "222222", "--change-pin", "--new-pin", "111111")
	})
	module.at(t, "C_SignInit", "finalize")
	err := sign(t.Context(), device)
	var wrong *hsm.PINError
	if !errors.Is(err, hsm.ErrNotLoggedIn) || !errors.As(err, &wrong) {
		t.Fatalf("a login with the old PIN: %v", err)
	}
	wants(t, sign(t.Context(), device), hsm.ErrNotLoggedIn)
	module.at(t, "C_Login", "crash")
	if err := device.Login(t.Context(), text(pin)); !errors.As(err, &wrong) {
		t.Errorf("the same PIN again: %v", err)
	}
	if module.over() {
		t.Error("a rejected PIN was sent again")
	}
	must(t, device.Login(t.Context(), text("111111")))
	must(t, sign(t.Context(), device))
}

// A token reports tries only by flags. The driver does not spend the last try when it logs in
// again automatically.
func TestLastTryIsLeft(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	for flags, want := range map[uint]hsm.PINTries{
		0:                             {User: -1, SO: -1, UserRight: true, SORight: true},
		vendor.CKF_USER_PIN_COUNT_LOW: {User: -1, SO: -1, SORight: true},
		vendor.CKF_SO_PIN_COUNT_LOW:   {User: -1, SO: -1, UserRight: true},
		vendor.CKF_USER_PIN_LOCKED:    {User: 0, SO: -1, SORight: true},
		vendor.CKF_SO_PIN_FINAL_TRY:   {User: -1, SO: 1, UserRight: true},
		vendor.CKF_SO_PIN_LOCKED:      {User: -1, SO: 0, UserRight: true},
		vendor.CKF_USER_PIN_FINAL_TRY: {User: 1, SO: -1, SORight: true},
	} {
		want.UserMax, want.SOMax = -1, -1
		module.flag(t, flags)
		if tries, err := device.Tries(t.Context()); err != nil || tries != want {
			t.Errorf("flags %x: %+v, %v, want %+v", flags, tries, err, want)
		}
	}
	module.flag(t, vendor.CKF_USER_PIN_FINAL_TRY)
	module.at(t, "C_SignInit", "finalize")
	wants(t, sign(t.Context(), device), hsm.ErrNotLoggedIn)
	module.at(t, "C_Login", "crash")
	wants(t, sign(t.Context(), device), hsm.ErrNotLoggedIn)
	if module.over() {
		t.Error("the driver spent the last try by itself")
	}
	module.flag(t, 0)
	must(t, device.Login(t.Context(), text(pin)))
	must(t, sign(t.Context(), device))
}

// A token reports that the last PIN or SO-PIN was wrong, until a right one is entered.
func TestTokenTellsAWrongPIN(t *testing.T) {
	newTokens(t, "a token")
	device := open(t, pkcs11.Options{})
	prepare(t, device)
	say := func(when string, user, so bool) {
		t.Helper()
		if tries, err := device.Tries(t.Context()); err != nil || tries.UserRight != user || tries.SORight != so {
			t.Errorf("%s: %+v, %v", when, tries, err)
		}
	}
	say("at first", true, true)
	var wrong *hsm.PINError
	if err := device.Login(t.Context(), text("111111")); !errors.As(err, &wrong) {
		t.Errorf("a wrong PIN: %v", err)
	}
	say("after a wrong PIN", false, true)
	again := hsm.InitOptions{SOPIN: text("0000000000000000"), PIN: text(pin), Shares: 1}
	if err := device.Initialise(t.Context(), again); !errors.As(err, &wrong) {
		t.Errorf("a wrong SO-PIN: %v", err)
	}
	say("after a wrong SO-PIN", false, false)
	prepare(t, device)
	say("after right ones", true, true)
}

// A token that allows few sessions, or only one, does everything that others do, and a refused call
// does not end the login.
func TestFewSessions(t *testing.T) {
	for _, sessions := range []int{1, 2} {
		newTokens(t, "a token")
		module := newTrouble(t)
		module.limit(t, sessions)
		device := open(t, pkcs11.Options{Module: module.path})
		prepare(t, device)
		_, err := device.Wrap(t.Context(), 9, "")
		wants(t, err, hsm.ErrNoKey)
		module.at(t, "C_Login", "crash")
		signed := make(chan error, 4)
		for range cap(signed) {
			go func() { signed <- sign(t.Context(), device) }()
		}
		for range cap(signed) {
			must(t, <-signed)
		}
		if module.over() {
			t.Error("a refused call ended the login")
		}
		module.at(t, "C_Sign", "return 20") // invalid data
		wants(t, sign(t.Context(), device), hsm.ErrBadInput)
		must(t, sign(t.Context(), device))
	}
}

// A caller can leave early, and the calls of others continue in the same helper.
func TestCallerLeaves(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	must(t, sign(t.Context(), device))
	before := helpers(t)
	module.at(t, "C_Sign", "slow 30000") // hexadecimal: 200 ms
	pid, err := strconv.Atoi(before[0])
	must(t, err)
	must(t, syscall.Kill(pid, syscall.SIGSTOP)) // so that no answer comes before the deadline
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	others := make(chan error, 4)
	for range cap(others) {
		go func() { others <- sign(t.Context(), device) }()
	}
	wants(t, sign(ctx, device), context.DeadlineExceeded)
	must(t, syscall.Kill(pid, syscall.SIGCONT))
	for range cap(others) {
		must(t, <-others)
	}
	module.over()
	must(t, sign(t.Context(), device))
	if after := helpers(t); len(after) != 1 || after[0] != before[0] {
		t.Errorf("helpers %v, were %v", after, before)
	}
}

// helpers returns the process IDs of this test's helpers.
func helpers(t testing.TB) (pids []string) {
	t.Helper()
	out, _ := exec.Command("pgrep", "-P", fmt.Sprint(os.Getpid()), "-f", "keycustodian-helper:pkcs11").Output()
	return strings.Fields(string(out))
}

func wants(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got %v, want %v", err, want)
	}
}

func TestLoginSurvivesReconnectInChangePIN(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	module.at(t, "C_GenerateKeyPair", "return 32") // device removed
	if _, err := device.Generate(t.Context(), 2, hsm.ECDSAP256, hsm.Attributes{}); err == nil {
		t.Fatal("the token was not lost")
	}
	must(t, device.ChangePIN(t.Context(), text(pin), text("271828")))
	must(t, sign(t.Context(), device))
}

func TestLoginSurvivesMalformedPIN(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	wants(t, device.Login(t.Context(), text("1")), hsm.ErrBadPINFormat)
	module.at(t, "C_SignInit", "return 32") // device removed
	must(t, sign(t.Context(), device))
}
