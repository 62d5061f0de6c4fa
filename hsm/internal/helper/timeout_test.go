//go:build unix

package helper_test

import (
	"context"
	"errors"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm/internal/helper"
)

const forever = time.Hour

type ended struct {
	answer string
	err    error
}

// A caller that stops waiting returns at once, and late gets the result of its call. The
// helper is not killed, and the calls of others go on.
func TestWhoLeavesLeavesAlone(t *testing.T) {
	h := open(t, "test")
	pid := pidOf(t, h)
	for range 50 {
		pause(t, pid)
		late, left := make(chan ended, 3), make(chan error, 3)
		ctx, cancel := context.WithCancel(t.Context())
		for range 3 { // one of them reads the answers for all
			go func() {
				_, err := h.CallFor(ctx, forever, []byte("late"), func(answer []byte, err error) { late <- ended{string(answer), err} })
				left <- err
			}()
		}
		stays := make(chan ended, 1)
		go func() {
			answer, err := h.CallFor(t.Context(), forever, []byte("stays"), func([]byte, error) { t.Error("told twice") })
			stays <- ended{string(answer), err}
		}()
		cancel()
		for range 3 {
			switch err := receive(t, left); {
			case errors.Is(err, context.Canceled): // the context ended before anything was sent
				late <- ended{answer: "late"}
			case !errors.Is(err, helper.ErrLeft):
				t.Fatalf("a caller that stopped waiting got %v", err)
			}
		}
		must(t, syscall.Kill(pid, syscall.SIGCONT))
		if got := receive(t, stays); got != (ended{"stays", nil}) {
			t.Fatalf("the caller that stayed got %+v", got)
		}
		for range 3 {
			if got := receive(t, late); got != (ended{"late", nil}) {
				t.Fatalf("late got %+v", got)
			}
		}
	}
	if pidOf(t, h) != pid {
		t.Error("the helper was killed")
	}
}

// A call that exceeds its limit ends, and its helper is killed, even if its caller has
// left. The next call starts a new helper.
func TestALimit(t *testing.T) {
	h := open(t, "test")
	pid := pidOf(t, h)
	none := func([]byte, error) { t.Error("late was called") }
	if _, err := h.CallFor(t.Context(), 20*time.Millisecond, []byte(askHang), none); !errors.Is(err, helper.ErrLimit) {
		t.Errorf("got %v", err)
	}
	gone(t, pid)
	pid = pidOf(t, h)
	// The long call keeps the limit from expiring until the caller has left.
	long, endLong := hold(t, func(request []byte) ([]byte, error) { return h.CallLong(t.Context(), forever, request, none) })
	ctx, leave := context.WithCancel(t.Context())
	late := make(chan error, 1)
	left, _ := hold(t, func(request []byte) ([]byte, error) {
		return h.CallFor(ctx, 100*time.Millisecond, request, func(_ []byte, err error) { late <- err })
	})
	leave()
	if err := receive(t, left); !errors.Is(err, helper.ErrLeft) {
		t.Fatalf("got %v", err)
	}
	endLong()
	must(t, receive(t, long))
	if err := receive(t, late); !errors.Is(err, helper.ErrLimit) {
		t.Errorf("late got %v", err)
	}
	gone(t, pid)
	pidOf(t, h)
	h.Close()
	if _, err := h.CallFor(t.Context(), forever, []byte("x"), none); !errors.Is(err, helper.ErrClosed) {
		t.Errorf("closed: %v", err)
	}
}

// A token may answer no other call while it makes a key. That time does not count
// towards the limits of other calls. The helper is not killed for it, which would end
// the making of the key too.
func TestALongCallHoldsOthersUp(t *testing.T) {
	t.Parallel()
	h := open(t, "test")
	pid := pidOf(t, h)
	const limit = 100 * time.Millisecond
	told := func([]byte, error) { t.Error("told late") }
	long, endLong := hold(t, func(request []byte) ([]byte, error) { return h.CallLong(t.Context(), forever, request, told) })
	other, endOther := hold(t, func(request []byte) ([]byte, error) { return h.CallFor(t.Context(), limit, request, told) })
	// This call to another helper takes longer than the limit of the waiting call, so
	// that limit passes.
	if _, err := open(t, "test").CallFor(t.Context(), 2*limit+limit/2, []byte(askHang), told); !errors.Is(err, helper.ErrLimit) {
		t.Errorf("a call that hangs ends with %v", err)
	}
	endOther()
	must(t, receive(t, other))
	endLong()
	must(t, receive(t, long))
	if pidOf(t, h) != pid {
		t.Error("the helper was killed")
	}
	if _, err := h.CallFor(t.Context(), limit, []byte(askHang), told); !errors.Is(err, helper.ErrLimit) {
		t.Errorf("a call that hangs ends with %v", err)
	}
}
