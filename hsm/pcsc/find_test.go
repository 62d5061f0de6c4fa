//go:build pkcs11 && linux

package pcsc_test

import (
	"bytes"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
)

// openAsStranger opens a card in a way that tells other processes nothing about it: they know
// pcscd's socket by another name.
func openAsStranger(t *testing.T, rig *pcsctest.Rig, serial string) {
	t.Helper()
	folder, name := filepath.Split(rig.Socket())
	t.Setenv("PCSCLITE_CSOCK_NAME", folder+"./"+name)
	open(t, serial, 0)
	t.Setenv("PCSCLITE_CSOCK_NAME", rig.Socket())
}

// If another program uses another card, a card that was pulled is gone and not in use. The
// error names the reader that could not be asked.
func TestPulledBesideACardInUse(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 2)
	card, other := newChip(t), newChip(t)
	yank := plug(t, rig, 0, card)
	plug(t, rig, 1, other)
	openAsStranger(t, rig, other.Serial())
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	yank()
	empty(t, 0)
	_, opened := pcsc.Open(t.Context(), pcsc.Options{Serial: card.Serial()})
	for _, err := range []error{sign(t.Context(), device), opened} {
		wants(t, err, hsm.ErrGone)
		if errors.Is(err, hsm.ErrInUse) ||
			!strings.Contains(err.Error(), "1 reader could not be checked because another process is using it: "+pcsctest.Reader(1)) {
			t.Errorf("got %v", err)
		}
	}
}

// While nodes look for their missing cards, another program can use every other card.
func TestOtherProgramsDuringASearch(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 2)
	plug(t, rig, 0, newChip(t))
	done := make(chan struct{})
	var nodes sync.WaitGroup
	for range 3 {
		nodes.Go(func() {
			for {
				select {
				case <-done:
					return
				default:
				}
				pcsc.Forget()
				_, err := pcsc.Open(t.Context(), pcsc.Options{Serial: "DENK0100000"})
				wants(t, err, hsm.ErrGone)
			}
		})
	}
	for range 30 {
		if err := opensc("-n"); err != nil {
			t.Errorf("opensc-tool: %v", err)
		}
	}
	close(done)
	nodes.Wait()
}

// A card in use is only called so while it is known to be in its reader, also by a process that
// could never ask it.
func TestKnownToBeInUse(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	yank := plug(t, rig, 0, card)
	open(t, card.Serial(), 0)
	find := func() error {
		_, err := pcsc.Open(t.Context(), pcsc.Options{Serial: card.Serial()})
		return err
	}
	wants(t, find(), hsm.ErrInUse)
	pcsc.Forget()
	wants(t, find(), hsm.ErrInUse)

	yank()
	empty(t, 0)
	plug(t, rig, 0, newChip(t)) // the device keeps this reader until its next command
	pcsc.Forget()
	wants(t, find(), hsm.ErrGone)
}

// A search asks another card once, and again only after a minute. Then it sends no SELECT, which
// would end the login of another program, unless the card has lost its power and so has no login.
func TestAskedSeldom(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	other := newChip(t)
	plug(t, rig, 0, other)
	other.keepsPower.Store(true)
	var mu sync.Mutex
	var asked []byte
	other.faults(func(command []byte) []byte {
		mu.Lock()
		defer mu.Unlock()
		asked = append(asked, command[1])
		return nil
	}, nil)
	search := func() []byte {
		t.Helper()
		_, err := pcsc.Open(t.Context(), pcsc.Options{Serial: "DENK0100000"})
		wants(t, err, hsm.ErrGone)
		if err != nil && !strings.Contains(err.Error(), other.Serial()) {
			t.Errorf("the error does not name the other card: %v", err)
		}
		mu.Lock()
		defer mu.Unlock()
		defer func() { asked = nil }()
		return asked
	}
	if first := search(); !slices.Contains(first, insSelect) {
		t.Errorf("first it was sent %X", first)
	}
	if second := search(); len(second) > 0 {
		t.Errorf("then it was sent %X", second)
	}
	pcsc.Age(time.Minute)
	if third := search(); len(third) == 0 || slices.Contains(third, insSelect) {
		t.Errorf("after a minute it was sent %X", third)
	}
	other.keepsPower.Store(false)
	other.Reset()
	pcsc.Age(time.Minute)
	if fourth := search(); !bytes.HasPrefix(fourth, []byte{insRead, insSelect}) {
		t.Errorf("after it had lost its power it was sent %X", fourth)
	}
}

// A search sends a SELECT to a card that has no application selected. A program that connects
// just before this SELECT keeps its login.
func TestSearchKeepsALoginThatBeginsMeanwhile(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card := newChip(t)
	plug(t, rig, 0, card)
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	must(t, device.Close())
	readers, err := pcsc.List(t.Context())
	must(t, err)
	card.Reset()

	// The helper is stopped before it learns that no application is selected.
	stopped := make(chan int, 1)
	card.faults(func([]byte) []byte {
		card.faults(nil, nil)
		pid := helpers(t)[0]
		syscall.Kill(pid, syscall.SIGSTOP)
		syscall.Wait4(pid, nil, syscall.WUNTRACED, nil) // until then some of its threads go on
		stopped <- pid
		return nil
	}, nil)
	listed := make(chan error, 1)
	go func() {
		_, err := pcsc.List(t.Context())
		listed <- err
	}()
	pid := receive(t, stopped)
	resume := func() { syscall.Kill(pid, syscall.SIGCONT) }
	defer time.AfterFunc(time.Second, resume).Stop() // for a search that makes the other program wait

	transmit, release, err := pcsc.Shared(readers[0].Name)
	must(t, err)
	defer release()
	send := func(what, command string) {
		t.Helper()
		if answer, err := transmit([]byte(command)); err != nil || !bytes.HasSuffix(answer, []byte{0x90, 0}) {
			t.Errorf("%s: %X, %v", what, answer, err)
		}
	}
	send("select", "\x00\xA4\x04\x00\x0B\xE8\x2B\x06\x01\x04\x01\x81\xC3\x1F\x02\x01\x00")
	send("log in", "\x00\x20\x00\x81\x06"+pin)
	resume()
	must(t, receive(t, listed))
	send("the login after the search", "\x00\x20\x00\x81")
}
