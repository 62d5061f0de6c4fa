//go:build pkcs11

package drivers

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// openPKCS11 opens a token through its vendor's module. rest is the URI without its scheme. In
// modeWait, which nodes use, an unavailable token is not an error: it is opened by a later operation.
func openPKCS11(ctx context.Context, rest string, _ *hsm.Secret, mode openMode) (hsm.Token, error) {
	options, values, err := parseToken(rest)
	if err != nil {
		return hsm.Token{}, err
	}
	if mode == modeWait && options.Serial == "" {
		return hsm.Token{}, cause.TokenSerialMissing.New(
			"a node's PKCS#11 URI must specify the token's serial, because provisioning changes its label")
	}
	// A missing module is a configuration error, so report it immediately even in modeWait.
	if _, err := os.Stat(options.Module); err != nil {
		return hsm.Token{}, fmt.Errorf("module-path: %w: %w", pkcs11.ErrModule, errors.Unwrap(err))
	}

	token, err := newTokenWithPINs(values)
	if err != nil {
		return hsm.Token{}, err
	}
	if options.Initialised && token.SOPIN == nil {
		token.SOPIN = noSOPIN
	}

	// The enrolment record lists the key types that passed a backup and restore test on this token.
	// In normal use, a record restricts the token to those types. The modes for enrolment and for
	// scratch devices ignore the record.
	options.DeferTests = mode == modeScratch
	enrolled := enrolment{}
	if mode.followsEnrolment() {
		if enrolled, err = readEnrolment(ctx, values["enrolment"]); err != nil {
			return hsm.Token{}, err
		}
	}
	if enrolled.path != "" {
		options.Types = enrolled.types()
	}

	// Weakness and Inspect report why the token protects keys less well than it could. Both need the
	// open device, which in modeWait may become available only after this function has returned.
	var opened atomic.Pointer[pkcs11.Device] // nil until the token has been opened
	token.Inspect = func(ctx context.Context) (string, error) {
		if device := opened.Load(); device != nil {
			return device.Inspect(ctx)
		}
		return "", hsm.ErrGone
	}
	unopened := hardware{
		name:         strings.TrimSpace(pkcs11.Kind + " " + options.Serial),
		capabilities: hsm.Capabilities{Types: options.Types, BlobKinds: []string{hsm.BlobPKCS11}},
		enrolled:     enrolled,
		open: func(ctx context.Context) (hsm.Device, error) {
			device, err := pkcs11.Open(ctx, options)
			if err != nil {
				return nil, err // avoid a non-nil interface that holds a nil *pkcs11.Device
			}
			opened.Store(device)
			return lockDevice(ctx, device)
		},
	}
	token.Device, err = unopened.openOrDefer(ctx, mode)
	if device := opened.Load(); device != nil {
		token.Weakness = device.Weakness()
	}
	return token, err
}

// noSOPIN is the default SO-PIN source for a token that its owner has initialised (initialised=yes).
// An empty SO-PIN is safe: Initialise needs none for such a token, and no other operation sends an empty one.
func noSOPIN(context.Context) (*hsm.Secret, error) { return hsm.NewSecret(nil), nil }

// Tokens lists the tokens of a PKCS#11 module without logging in. It returns [pkcs11.ErrModule] if
// the module is unusable, and [ErrNoHardware] in a binary without hardware drivers.
func Tokens(ctx context.Context, module string) ([]pkcs11.Found, error) {
	return pkcs11.List(ctx, module)
}

// checkPKCS11 returns the parameters of a token's URI if it is well formed.
func checkPKCS11(rest string) (map[string]string, error) {
	_, values, err := parseToken(rest)
	return values, err
}
