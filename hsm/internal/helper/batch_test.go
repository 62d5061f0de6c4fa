//go:build unix

package helper_test

import (
	"bytes"
	"context"
	"errors"
	"runtime"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm/internal/helper"
)

// Each of the calls that go together gets its own answer, whatever the size, also
// next to other calls.
func TestTogether(t *testing.T) {
	h := open(t, "test")
	late := func([]byte, error) { t.Error("late was called") }
	var all sync.WaitGroup
	for i := range 16 {
		all.Go(func() {
			for n := range 200 {
				call := h.CallTogether
				if i == 0 {
					call = h.CallFor
				}
				request := bytes.Repeat([]byte{byte(i), byte(n)}, 8+n*n/8)
				answer, err := call(t.Context(), forever, request, late)
				if err != nil || !bytes.Equal(answer, request) {
					t.Errorf("%d bytes: got %d, %v", len(request), len(answer), err)
				}
			}
		})
	}
	all.Wait()
}

// A caller that stops waiting before its request was sent has caused nothing. One that stops
// later gets the result. The helper is stopped, so that most calls wait for the first ones.
func TestWhoLeavesOthersThatGoTogether(t *testing.T) {
	h := open(t, "test")
	pid := pidOf(t, h)
	for range 20 {
		pause(t, pid)
		const leave, stay = 16, 16
		late, left, stayed := make(chan ended, leave), make(chan error, leave), make(chan ended, stay)
		ctx, cancel := context.WithCancel(t.Context())
		for range leave {
			go func() {
				request := []byte("late")
				_, err := h.CallTogether(ctx, forever, request, func(answer []byte, err error) { late <- ended{string(answer), err} })
				clear(request) // the owner of the request may do this
				left <- err
			}()
		}
		for range stay {
			go func() {
				answer, err := h.CallTogether(t.Context(), forever, []byte("stays"), func([]byte, error) { t.Error("told twice") })
				stayed <- ended{string(answer), err}
			}()
		}
		cancel()
		sent := 0
		for range leave {
			switch err := receive(t, left); {
			case errors.Is(err, helper.ErrLeft):
				sent++
			case !errors.Is(err, context.Canceled):
				t.Fatalf("a caller that stopped waiting got %v", err)
			}
		}
		must(t, syscall.Kill(pid, syscall.SIGCONT))
		for range stay {
			if got := receive(t, stayed); got != (ended{"stays", nil}) {
				t.Fatalf("a caller that stayed got %+v", got)
			}
		}
		for range sent {
			if got := receive(t, late); got != (ended{"late", nil}) {
				t.Fatalf("late got %+v", got)
			}
		}
	}
	if pidOf(t, h) != pid {
		t.Error("the helper was killed")
	}
}

// A call that hangs ends together with its helper. Calls that were waiting for it and
// were not sent yet are done by the next helper.
func TestAHangAmongCallsThatGoTogether(t *testing.T) {
	h := open(t, "test")
	none := func([]byte, error) { t.Error("late was called") }
	pidOf(t, h)
	var all sync.WaitGroup
	for range runtime.NumCPU() + 1 { // more than are answered at the same time
		all.Go(func() {
			_, err := h.CallTogether(t.Context(), 50*time.Millisecond, []byte(askHang), none)
			if !errors.Is(err, helper.ErrLimit) && !errors.Is(err, helper.ErrDied) {
				t.Errorf("a call that hangs got %v", err)
			}
		})
		all.Go(func() {
			answer, err := h.CallTogether(t.Context(), forever, []byte("x"), none)
			if !errors.Is(err, helper.ErrDied) && (err != nil || string(answer) != "x") {
				t.Errorf("a call that waits got %q, %v", answer, err)
			}
		})
	}
	all.Wait()
}
