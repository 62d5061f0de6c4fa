package helper_test

import (
	"bytes"
	"context"
	"errors"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/internal/helper"
)

// The report of a crash names the signal, but shows no registers and arguments: they may
// contain a piece of a PIN.
func TestCrashWritesNoRegisters(t *testing.T) {
	var stderr bytes.Buffer
	h, err := helper.New(helper.Options{Service: "test", Stderr: &stderr})
	must(t, err)
	if _, err := h.Call(context.Background(), []byte(askCrash)); !errors.Is(err, helper.ErrDied) {
		t.Fatal(err)
	}
	must(t, h.Close())
	if out := stderr.String(); !strings.Contains(out, "SIGSEGV") || regexp.MustCompile(`0x[0-9a-f]+`).MatchString(out) {
		t.Errorf("a crash wrote %.300q", out)
	}
}

func TestUnterminatedLastLineIsForwarded(t *testing.T) {
	var stderr bytes.Buffer
	h, err := helper.New(helper.Options{Service: "test", Stderr: &stderr})
	must(t, err)
	if _, err := h.Call(t.Context(), []byte(askExit)); !errors.Is(err, helper.ErrDied) {
		t.Fatal(err)
	}
	must(t, h.Close())
	if got, want := stderr.String(), "out of memory\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
