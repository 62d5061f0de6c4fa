//go:build pkcs11 && linux

package pcsc_test

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/internal/helper"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
)

// If pcscd is killed and restarted, the calls in between fail, and their errors name the cause.
func TestDaemonRestarted(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	plug(t, rig, 0, card)
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	rig.StopDaemon()
	for range 3 {
		err := sign(t.Context(), device)
		notKnown(t, err)
		wants(t, err, pcsc.ErrNoService)
		if err != nil && !strings.Contains(err.Error(), "systemctl start pcscd") {
			t.Errorf("the error does not say what to do: %v", err)
		}
	}
	must(t, rig.StartDaemon())
	eventually(t, "signs again", func() bool {
		err := sign(t.Context(), device)
		if err != nil && !errors.Is(err, hsm.ErrGone) && !errors.Is(err, pcsc.ErrNoReader) && !errors.Is(err, pcsc.ErrNoService) {
			t.Fatal(err)
		}
		return err == nil
	})
}

// If a card falls silent during a signature, the call ends in time and its helper is killed.
// The card works again after it was pulled and put back.
func TestSilentCard(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	yank := plug(t, rig, 0, card)
	device := open(t, card.Serial(), shortTimeout)
	prepare(t, device, 1)
	before := helperOf(t)
	quiet := make(chan struct{})
	card.faults(func(command []byte) []byte {
		if command[1] == insSign {
			<-quiet
		}
		return nil
	}, nil)
	began := time.Now()
	err := sign(t.Context(), device)
	notKnown(t, err)
	wants(t, err, pcsc.ErrSilent)
	if errors.Is(err, context.DeadlineExceeded) || time.Since(began) >= pcsc.DefaultTimeout {
		t.Errorf("after %v: %v", time.Since(began), err)
	}
	for _, pid := range helpers(t) {
		if pid == before {
			t.Error("the helper is still alive")
		}
	}
	// If the caller's own deadline ends first, the error is that of the caller's context.
	yank()
	card.faults(nil, nil)
	close(quiet)
	empty(t, 0)
	yank = plug(t, rig, 0, card)
	must(t, sign(t.Context(), device))
	quiet = make(chan struct{})
	card.faults(func(command []byte) []byte {
		if command[1] == insSign {
			<-quiet
		}
		return nil
	}, nil)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	wants(t, sign(ctx, device), context.DeadlineExceeded)
	yank()
	card.faults(nil, nil)
	close(quiet)
	empty(t, 0)
	plug(t, rig, 0, card)
	must(t, sign(t.Context(), device))
}

// While this process has the card, no other program can select or reset it. If the card itself
// is reset, the driver logs in again.
func TestOtherPrograms(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	plug(t, rig, 0, card)
	// Before that, another program may use the card.
	must(t, opensc("-s", "00A404000BE82B0601040181C31F020100"))
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	var logins atomic.Int32
	card.faults(func(command []byte) []byte {
		if command[1] == insVerify && len(command) > 5 {
			logins.Add(1)
		}
		return nil
	}, nil)
	for _, args := range [][]string{{"-s", "00A404000BE82B0601040181C31F020100"}, {"--reset"}, {"-n"}} {
		if err := opensc(args...); err == nil {
			t.Errorf("opensc-tool %v got at the card", args)
		}
		must(t, sign(t.Context(), device))
	}
	if n := logins.Load(); n != 0 {
		t.Errorf("logged in again %d times", n)
	}
	card.Reset()
	must(t, sign(t.Context(), device))
	if n := logins.Load(); n != 1 {
		t.Errorf("logged in again %d times", n)
	}
	_, err := pcsc.Open(t.Context(), pcsc.Options{Serial: card.Serial()})
	wants(t, err, hsm.ErrInUse)
	must(t, device.Close())
	must(t, opensc("-n"))
}

func opensc(args ...string) error {
	command := exec.Command("opensc-tool", args...)
	command.Env = append(os.Environ(), "LC_ALL=C")
	out, err := command.CombinedOutput()
	if err == nil && strings.Contains(string(out), "Failed") {
		err = errors.New(string(out))
	}
	return err
}

// The next program does not inherit a login, not even after the helper was killed.
func TestLoginIsNotLeft(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	plug(t, rig, 0, card)
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	killHelper(t)
	eventually(t, "the card is free", func() bool { return opensc("-n") == nil })
	out, err := exec.Command("opensc-tool", "-s", "00200081").CombinedOutput()
	must(t, err)
	if strings.Contains(string(out), "SW1=0x90") {
		t.Errorf("logged in:\n%s", out)
	}
	must(t, sign(t.Context(), device))
}

// If a helper dies while idle, the next call succeeds. If helpers die again and again, they are
// not restarted for a while, and the error says so.
func TestHelperKilled(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	plug(t, rig, 0, card)
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	var loop *helper.CrashError
	kills := 0
	var lastCall time.Time
	for ; loop == nil && kills < 10; kills++ {
		killHelper(t)
		lastCall = time.Now()
		err := sign(t.Context(), device)
		if err != nil && !errors.As(err, &loop) {
			t.Fatal(err)
		}
	}
	// It is four kills, unless the machine is so busy that a whole pause passes before the next call.
	if loop == nil || kills < 4 || loop.Crashes != kills || loop.Service != "pcsc" || loop.Pause <= 0 {
		t.Fatalf("after %d kills: %+v", kills, loop)
	}
	for n, pauseEnds := 0, lastCall.Add(loop.Pause); n < 100; n++ {
		err, running := sign(t.Context(), device), helpers(t)
		if time.Now().After(pauseEnds) {
			break
		}
		if !errors.As(err, &loop) || len(running) != 0 {
			t.Fatalf("%d helpers, %v", len(running), err)
		}
	}
	eventually(t, "signs again", func() bool { return sign(t.Context(), device) == nil })
}

// If a helper dies during a signature, the outcome is unknown. The next signature succeeds,
// even if pcscd still waits for the card to finish the first one.
func TestHelperKilledInASignature(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	plug(t, rig, 0, card)
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	pid := helperOf(t)
	card.faults(func(command []byte) []byte {
		if command[1] == insSign {
			syscall.Kill(pid, syscall.SIGKILL)
			<-time.After(300 * time.Millisecond) // the card is still busy
		}
		return nil
	}, nil)
	err := sign(t.Context(), device)
	notKnown(t, err)
	wants(t, err, helper.ErrDied)
	card.faults(nil, nil)
	must(t, sign(t.Context(), device))
}

// Closed devices leave no helpers or goroutines behind, whatever happened to them. Close ends
// running calls.
func TestNothingIsLeft(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	plug(t, rig, 0, card)
	before := runtime.NumGoroutine()
	for range 3 {
		eventually(t, "the card is free", func() bool { // its last user was cut off
			c, err := pcsc.Open(t.Context(), pcsc.Options{Serial: card.Serial()})
			if err == nil {
				must(t, c.Close())
			}
			return err == nil
		})
		device := open(t, card.Serial(), 0)
		prepare(t, device, 1)
		killHelper(t)
		must(t, sign(t.Context(), device))
		reached, quiet := make(chan struct{}), make(chan struct{})
		card.faults(func(command []byte) []byte {
			if command[1] == insSign {
				close(reached)
				<-quiet
			}
			return nil
		}, nil)
		signed := make(chan error)
		go func() { signed <- sign(t.Context(), device) }()
		receive(t, reached)
		must(t, device.Close())
		notKnown(t, receive(t, signed))
		card.faults(nil, nil)
		close(quiet)
	}
	eventually(t, "no helper", func() bool { return len(helpers(t)) == 0 })
	eventually(t, "no goroutine more than before", func() bool { return runtime.NumGoroutine() <= before })
}

// If a card cannot be opened, the error says why.
func TestOpenFails(t *testing.T) {
	if ranInChild(t) {
		return
	}
	t.Setenv("PCSCLITE_CSOCK_NAME", t.TempDir()+"/none")
	_, err := pcsc.Open(t.Context(), pcsc.Options{Serial: "DENK0100000"})
	wants(t, err, pcsc.ErrNoService)
	rig := newRig(t, 0)
	_, err = pcsc.Open(t.Context(), pcsc.Options{Serial: "DENK0100000"})
	wants(t, err, pcsc.ErrNoReader)
	must(t, rig.Close())
	if len(helpers(t)) != 0 {
		t.Error("a helper is left")
	}
}

// If a caller gives up, the card finishes its command. The next call waits for that, and uses
// the same connection and login. Its caller may give up too.
func TestCallersGiveUp(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	plug(t, rig, 0, card)
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	before, resets := helperOf(t), card.resets.Load()
	var logins atomic.Int32
	login := func(command []byte) []byte {
		if command[1] == insVerify {
			logins.Add(1)
		}
		return nil
	}
	for range 3 {
		reached, quiet := make(chan struct{}), make(chan struct{})
		card.faults(func(command []byte) []byte {
			if command[1] == insSign {
				close(reached)
				<-quiet
			}
			return login(command)
		}, nil)
		ctx, leave := context.WithCancel(t.Context())
		signed := make(chan error, 1)
		go func() { signed <- sign(ctx, device) }()
		receive(t, reached)
		leave()
		wants(t, receive(t, signed), context.Canceled)
		short, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		wants(t, sign(short, device), context.DeadlineExceeded)
		cancel()
		card.faults(login, nil)
		go func() { signed <- sign(t.Context(), device) }()
		close(quiet)
		must(t, receive(t, signed))
	}
	if now := helperOf(t); now != before {
		t.Errorf("another helper: %d was %d", now, before)
	}
	if n := card.resets.Load() - resets; n != 0 {
		t.Errorf("the card was reset %d times", n)
	}
	if n := logins.Load(); n != 0 {
		t.Errorf("a PIN was asked for or sent %d times", n)
	}
}

// If a card is still busy with an exchange that was cut off, the error says that it is silent,
// and not that another program uses it.
func TestStillSilent(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	plug(t, rig, 0, card)
	device := open(t, card.Serial(), shortTimeout)
	prepare(t, device, 1)
	quiet := make(chan struct{})
	t.Cleanup(func() { close(quiet) })
	card.faults(func(command []byte) []byte {
		if command[1] == insSign {
			<-quiet
		}
		return nil
	}, nil)
	for range 2 {
		err := sign(t.Context(), device)
		notKnown(t, err)
		wants(t, err, pcsc.ErrSilent)
		if errors.Is(err, hsm.ErrInUse) {
			t.Errorf("got %v", err)
		}
	}
}

// Only commands in which a card makes a key pair or wipes itself get the long limit. The question
// for the free memory has the instruction of INITIALIZE, but no data.
func TestLimits(t *testing.T) {
	for name, c := range map[string]struct {
		command []byte
		want    time.Duration
	}{
		"generate":         {[]byte{0, 0x46, 1, 0, 0, 0, 2, 0x91, 0}, pcsc.LongTimeout},
		"initialise":       {[]byte{0x80, 0x50, 0, 0, 4, 0x80, 2, 0, 1}, pcsc.LongTimeout},
		"free memory":      {[]byte{0x80, 0x50, 0, 0, 0}, shortTimeout},
		"sign":             {[]byte{0x80, 0x68, 1, 0x70, 1, 0, 0}, shortTimeout},
		"only a beginning": {[]byte{0x80, 0x50}, shortTimeout},
	} {
		if got := pcsc.LimitOf(pcsc.Options{Timeout: shortTimeout}, c.command); got != c.want {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}
