//go:build pkcs11 && linux

package pcsc_test

import (
	"context"
	"crypto"
	"crypto/sha256"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

const (
	pin   = "648219"
	soPIN = "3537363231383830"
)

// Instructions that the tests look for.
const (
	insVerify = 0x20
	insShare  = 0x52
	insSign   = 0x68
	insUnwrap = 0x74
	insSelect = 0xA4
	insRead   = 0xB1
)

// chip is an emulated card in a virtual reader, with faults.
type chip struct {
	*applet.Card
	mu     sync.Mutex
	before func(command []byte) (answer []byte)
	after  func(command []byte)
	resets atomic.Int32
	// keepsPower makes the card ignore that pcscd switches it off, which pcscd does soon after
	// the last program has disconnected.
	keepsPower atomic.Bool
}

func (c *chip) Reset() {
	c.resets.Add(1)
	if !c.keepsPower.Load() {
		c.Card.Reset()
	}
}

func (c *chip) Transmit(command []byte) []byte {
	c.mu.Lock()
	before, after := c.before, c.after
	c.mu.Unlock()
	if before != nil {
		if answer := before(command); answer != nil {
			return answer
		}
	}
	answer := c.Card.Transmit(command)
	if after != nil {
		after(command)
	}
	return answer
}

func (c *chip) faults(before func([]byte) []byte, after func([]byte)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.before, c.after = before, after
}

func newChip(t testing.TB) *chip {
	t.Helper()
	card, err := applet.New(applet.Options{})
	must(t, err)
	t.Cleanup(func() { card.Close() })
	return &chip{Card: card}
}

// newRig starts a pcscd, which all processes that this test starts use.
func newRig(t testing.TB, readers int) *pcsctest.Rig {
	t.Helper()
	rig, err := pcsctest.Start(readers)
	must(t, err)
	t.Cleanup(func() { must(t, rig.Close()) })
	t.Setenv("PCSCLITE_CSOCK_NAME", rig.Socket())
	return rig
}

// plug puts a card into a reader. yank pulls it without waiting for its current command.
func plug(t testing.TB, rig *pcsctest.Rig, reader int, c applet.Chip) (yank func()) {
	t.Helper()
	ctx, yank := context.WithCancel(context.Background())
	pull, err := rig.Plug(ctx, reader, c)
	must(t, err)
	t.Cleanup(pull)
	return yank
}

// empty waits until pcscd has noticed that a card is gone.
func empty(t testing.TB, reader int) {
	t.Helper()
	eventually(t, "pcscd sees that the card is gone", func() bool {
		readers, err := pcsc.List(context.Background())
		if err != nil && !errors.Is(err, pcsc.ErrNoReader) && !errors.Is(err, pcsc.ErrNoService) {
			t.Fatal(err)
		}
		for _, r := range readers {
			if strings.HasPrefix(r.Name, pcsctest.Reader(reader)) {
				return !r.Occupied
			}
		}
		return false
	})
}

// hangTimeout only ends tests that hang.
const hangTimeout = 5 * time.Minute

// receive returns the next value of a channel.
func receive[T any](t testing.TB, from <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-from:
	case <-time.After(hangTimeout):
		t.Fatal("the test hangs")
	}
	return value
}

func eventually(t testing.TB, what string, done func() bool) {
	t.Helper()
	for deadline := time.Now().Add(hangTimeout); !done(); {
		if time.Now().After(deadline) {
			t.Fatalf("never: %s", what)
		}
		pause := time.NewTimer(20 * time.Millisecond) // lets other processes run
		<-pause.C
	}
}

// shortTimeout is how long tests wait for an exchange with a card that will not answer. A card that
// does answer must do so within this time, even on a busy machine.
const shortTimeout = 5 * time.Second

// open opens a card through pcscd and a helper.
func open(t testing.TB, serial string, timeout time.Duration) *smartcard.Device {
	t.Helper()
	card, err := pcsc.Open(t.Context(), pcsc.Options{Serial: serial, Timeout: timeout})
	must(t, err)
	return drive(t, card)
}

func drive(t testing.TB, card smartcard.Card) *smartcard.Device {
	t.Helper()
	device, err := smartcard.Open(t.Context(), card, smartcard.Options{})
	must(t, err)
	t.Cleanup(func() { device.Close() })
	return device
}

// prepare initialises a card for this number of shares, and logs in. If it is one share,
// prepare also imports the share and makes a key in slot 1.
func prepare(t testing.TB, device hsm.Device, shares int) {
	t.Helper()
	must(t, device.Initialise(t.Context(), hsm.InitOptions{Label: "test", SOPIN: text(soPIN), PIN: text(pin), Shares: shares}))
	must(t, device.Login(t.Context(), text(pin)))
	if shares == 1 {
		_, err := device.ImportShare(t.Context(), dkek())
		must(t, err)
		_, err = device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{Label: "a key"})
		must(t, err)
	}
}

func dkek() *hsm.Secret {
	sum := sha256.Sum256([]byte("the DKEK of tests"))
	return hsm.NewSecret(sum[:])
}

func text(s string) *hsm.Secret { return hsm.NewSecret([]byte(s)) }

func sign(ctx context.Context, device hsm.Device) error {
	_, err := device.Sign(ctx, 1, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	return err
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wants(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got %v, want %v", err, want)
	}
}

// helpers returns the process IDs of this test's helpers.
func helpers(t testing.TB) (pids []int) {
	t.Helper()
	children, err := filepath.Glob("/proc/self/task/*/children")
	must(t, err)
	for _, file := range children {
		content, err := os.ReadFile(file)
		if err != nil {
			continue // a thread that has ended
		}
		for field := range strings.FieldsSeq(string(content)) {
			name, err := os.ReadFile("/proc/" + field + "/cmdline")
			pid, _ := strconv.Atoi(field)
			if err == nil && strings.HasPrefix(string(name), "keycustodian-helper:pcsc") {
				pids = append(pids, pid)
			}
		}
	}
	return pids
}

// helperOf returns the process ID of the only helper.
func helperOf(t testing.TB) int {
	t.Helper()
	all := helpers(t)
	if len(all) != 1 {
		t.Fatalf("helpers: %v", all)
	}
	return all[0]
}

// killHelper kills the only helper and waits until it is gone.
func killHelper(t testing.TB) {
	t.Helper()
	pid := helperOf(t)
	must(t, syscall.Kill(pid, syscall.SIGKILL))
	eventually(t, "the helper is gone", func() bool {
		_, err := os.Stat("/proc/" + strconv.Itoa(pid)) // a zombie may still have threads
		return err != nil
	})
}
