package integration_test

import (
	"context"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/hsm"
)

// lastTryToken presents an emulated card as a PKCS #11 token that has one SO-PIN try left.
type lastTryToken struct {
	hsm.Device
	sent *bool // whether Initialise has received the SO-PIN
}

func (d lastTryToken) Info(ctx context.Context) (hsm.Info, error) {
	info, err := d.Device.Info(ctx)
	info.Kind = "pkcs11"
	return info, err
}

func (d lastTryToken) Tries(context.Context) (hsm.PINTries, error) {
	return hsm.PINTries{User: -1, SO: 1}, nil
}

func (d lastTryToken) Initialise(context.Context, hsm.InitOptions) error {
	*d.sent = true
	return hsm.ErrGone
}

func TestInitialisationRequiresLastTryFlag(t *testing.T) {
	for _, state := range []hsm.State{hsm.Blank, hsm.SharesMissing} {
		w, sent := newWard(t), false
		flags := []string{"--device", "card:" + t.TempDir(), "--pin-source", w.source("pin"), "--so-pin-source", w.source("so")}
		if state == hsm.SharesMissing {
			w.does(append([]string{"device", "init", "--shares", "1"}, flags...)...)
		}
		w.opener = func(ctx context.Context, uri string, seal *hsm.Secret, enrols bool) (hsm.Token, error) {
			token, err := proctest.OpenDevice(ctx, uri, seal, enrols)
			token.Device = lastTryToken{token.Device, &sent}
			return token, err
		}

		args := append([]string{"device", "enroll", "--scratch", "--out", filepath.Join(w.dir, "enrolment")}, flags...)
		if output := w.says(args...); sent || !strings.Contains(output, "--last-try") || strings.Contains(output, "unblock") {
			t.Errorf("%s: SO-PIN sent: %t, output:\n%s", state, sent, output)
		}
		if output := w.says(append(args, "--last-try")...); !sent {
			t.Errorf("%s: the SO-PIN was not sent despite --last-try:\n%s", state, output)
		}
	}
}

// fixedTriesToken reports fixed retry counters.
type fixedTriesToken struct {
	hsm.Device
	tries hsm.PINTries
}

func (d fixedTriesToken) Tries(context.Context) (hsm.PINTries, error) { return d.tries, nil }

func TestUnblockIsSuggestedOnlyIfTheSOPINHasASpareTry(t *testing.T) {
	w := newWard(t)
	flags := []string{"--device", "card:" + t.TempDir(), "--pin-source", w.source("pin")}
	w.does(append([]string{"device", "init", "--so-pin-source", w.source("so")}, flags...)...)
	for soTries, want := range map[int]bool{-1: true, 0: false, 1: false, 2: true} {
		w.opener = func(ctx context.Context, uri string, seal *hsm.Secret, enrols bool) (hsm.Token, error) {
			token, err := proctest.OpenDevice(ctx, uri, seal, enrols)
			token.Device = fixedTriesToken{token.Device, hsm.PINTries{User: 1, SO: soTries}}
			return token, err
		}
		output := w.says(append([]string{"device", "objects"}, flags...)...)
		if !strings.Contains(output, "--last-try") || strings.Contains(output, "unblock") != want {
			t.Errorf("with %d SO-PIN tries:\n%s", soTries, output)
		}
	}
}
