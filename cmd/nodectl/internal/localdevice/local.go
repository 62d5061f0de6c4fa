// Package localdevice has the commands that open a device of this machine directly, without a
// node.
package localdevice

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// OpenDevice opens the device that a URI names. With enrols, it opens it for an enrolment.
func OpenDevice(ctx context.Context, uri string, seal *hsm.Secret, forEnrolment bool) (hsm.Token, error) {
	if forEnrolment {
		return drivers.OpenToEnrol(ctx, uri, seal)
	}
	return drivers.OpenWith(ctx, uri, seal)
}

// Local is a device that a command opens itself, while no node has it open.
type Local struct {
	App            *cli.App
	cfg            settings.Config // its Device is --device, or what --config says
	configPath     string          // --config
	PIN            string          // --pin-source
	allowLastTry   bool
	resendRejected bool
	forEnrolment   bool
	createIfAbsent bool // makes a software device that does not exist
}

// AddFlags gives a command the flags that name a device.
func AddFlags(a *cli.App, c *cobra.Command) *Local {
	l := &Local{App: a}
	c.Flags().StringVar(&l.cfg.Device, "device", "",
		"open the device of this `URI` here, while no node has it: smartcard-hsm:serial=..., pkcs11:serial=... or soft:/path")
	c.Flags().StringVar(&l.configPath, "config", "", "open the device of the node that this YAML `FILE` configures")
	return l
}

// WithPINFlags adds the flags of commands that log in.
func (l *Local) WithPINFlags(c *cobra.Command) *Local {
	c.Flags().StringVar(&l.PIN, "pin-source", "",
		"the device's PIN, "+cli.SourceHelp+"; by default that of the URI, else prompt")
	return l.withRetryFlags(c)
}

func (l *Local) withRetryFlags(c *cobra.Command) *Local {
	c.Flags().BoolVar(&l.allowLastTry, "last-try", false, "send the PIN even if a wrong one would block it")
	c.Flags().BoolVar(&l.resendRejected, "again", false, "send the PIN even if the device rejected it before")
	return l
}

// IsSpecified reports whether the command line names a device to open here.
func (l *Local) IsSpecified() bool { return l.cfg.Device != "" || l.configPath != "" }

// Open opens the device. The caller closes it.
func (l *Local) Open(ctx context.Context) (hsm.Token, error) {
	if !l.IsSpecified() {
		return hsm.Token{}, cli.UsageErrorf("which device? Give --device URI, or the --config FILE of its node")
	}
	if err := l.loadConfig(ctx); err != nil {
		return hsm.Token{}, err
	}
	if !l.createIfAbsent {
		if err := l.checkExists(); err != nil {
			return hsm.Token{}, err
		}
	}
	seal, err := l.readSealSecret(ctx)
	if err != nil {
		return hsm.Token{}, err
	}
	defer seal.Wipe()
	open := l.App.Devices
	if open == nil {
		open = OpenDevice
	}
	token, err := open(ctx, l.cfg.Device, seal, l.forEnrolment)
	if err != nil {
		return hsm.Token{}, l.WithHint(err)
	}
	return token, nil
}

// loadConfig reads the configuration. It knows only the flag --device: other flags of the command may
// have the name of a setting.
func (l *Local) loadConfig(ctx context.Context) error {
	if l.configPath == "" {
		return nil
	}
	settings := &cobra.Command{}
	device := l.cfg.Device
	settings.Flags().StringVar(&l.cfg.Device, "device", device, "")
	if device != "" {
		if err := settings.Flags().Set("device", device); err != nil {
			return err
		}
	}
	return l.cfg.Load(ctx, settings, l.App.Getenv, l.configPath)
}

// readSealSecret returns the seal secret of the configured node, if the node's device is sealed under it.
func (l *Local) readSealSecret(ctx context.Context) (*secret.Bytes, error) {
	if l.configPath == "" || !devicekind.OfURI(l.cfg.Device).Software || strings.Contains(l.cfg.Device, "seal-source=") {
		return nil, nil
	}
	const what = "seal secret"
	source, err := secret.ParseSource(l.cfg.SealSource, what)
	if err != nil {
		return nil, &cli.UsageError{Cause: err}
	}
	seal, err := secret.ReadKey(ctx, source, what)
	if err != nil {
		return nil, cli.WithHint("correct seal-source in "+l.configPath, err)
	}
	return seal, nil
}

// WithHint adds the device's name and a hint to an error.
func (l *Local) WithHint(err error) error {
	var hinted *hints.Error
	var deviceErr *hsm.Error
	if errors.As(err, &hinted) {
		return err
	}
	hint := DeviceHint(err)
	if hint == "" {
		return WithDeviceHint(&l.cfg, err)
	}
	if uri := drivers.Redact(l.cfg.Device); !errors.As(err, &deviceErr) && !strings.Contains(err.Error(), uri) { // the error does not name it yet
		err = fmt.Errorf("device %s: %w", uri, err)
	}
	return cli.WithHint(hint, err)
}

// Login logs in to a device that was opened here.
func (l *Local) Login(ctx context.Context, token hsm.Token) error {
	pin, err := l.readPINAndLogin(ctx, token, l.PIN, token.PIN, "PIN")
	pin.Wipe()
	return err
}

// readPINAndLogin logs in with the PIN from this source, else from the other one, else from the terminal. The
// caller wipes the PIN.
func (l *Local) readPINAndLogin(ctx context.Context, token hsm.Token, spec string, fallback hsm.Source, what string) (*secret.Bytes, error) {
	pin, err := l.readPIN(ctx, spec, fallback, what)
	if err != nil {
		return nil, err
	}
	if err := l.attemptPIN(ctx, token, userPIN, pin, false, func() error { return token.Login(ctx, pin) }); err != nil {
		pin.Wipe()
		return nil, err
	}
	return pin, nil
}

// attemptPIN sends a PIN, of which a wrong one costs a try. It does not use the last try, and sends
// no PIN that was rejected before. replaces says that the PIN is replaced by another one: if the
// answer never comes, it may be wrong from then on.
func (l *Local) attemptPIN(ctx context.Context, token hsm.Token, kind pinKind, pin *secret.Bytes, replaces bool, send func() error) error {
	info, err := l.checkCanTryPIN(ctx, token, kind)
	if err != nil {
		return err
	}
	switch {
	case token.PINDerived:
		err = send()
	case replaces:
		err = l.sendGuardedStrict(ctx, info.Serial, kind, pin, send)
	default:
		err = l.sendGuarded(ctx, info.Serial, kind, readRetryCounter(ctx, token, kind), pin, send)
	}
	if err != nil {
		return l.WithHint(err)
	}
	return nil
}

// checkCanTryPIN returns an error if the device has no PINs, or has only one try left.
func (l *Local) checkCanTryPIN(ctx context.Context, token hsm.Token, kind pinKind) (hsm.Info, error) {
	info, err := token.Info(ctx)
	if err == nil && info.State == hsm.Blank && hsm.NeedsSOPIN(token.Device) {
		why := hsm.ErrNotInitialised
		if !token.Capabilities().Wraps() {
			why = hsm.ErrWrapsNothing
		}
		err = &hsm.Error{Op: "login", Device: info.Kind + " " + info.Serial, Err: why}
	}
	if err != nil {
		return info, l.WithHint(err)
	}
	tries, err := token.Tries(ctx)
	if err != nil {
		return info, l.WithHint(err)
	}
	left, what := tries.User, "PIN"
	if kind == soPIN {
		left, what = tries.SO, "SO-PIN"
	}
	if left == 1 && !l.allowLastTry {
		return info, cli.WithHint("make sure that it is right, then give --last-try; otherwise set a new PIN: nodectl device pin unblock",
			fmt.Errorf("%s %s: one try of the %s is left, so none was sent", info.Kind, info.Serial, what))
	}
	return info, nil
}

// readPIN gets a secret from the source on the command line, else from the one in the URI, else
// from the terminal.
func (l *Local) readPIN(ctx context.Context, spec string, fallback hsm.Source, what string) (*secret.Bytes, error) {
	source := fallback
	if spec != "" || source == nil {
		if spec == "" {
			spec = "prompt"
		}
		var err error
		if source, err = secret.ParseSource(spec, what); err != nil {
			return nil, &cli.UsageError{Cause: err}
		}
	}
	fetched, err := source(ctx)
	if err != nil {
		return nil, cli.WithHint("correct the source of the "+what+", or give another: file:PATH, credential:NAME, fd:N or prompt", err)
	}
	return fetched, nil
}

// readNewPIN fetches a secret that will be set. It asks twice for a secret that is typed: typing
// shows nothing, and a mistake in an SO-PIN lasts for the life of the device.
func (l *Local) readNewPIN(ctx context.Context, spec string, fallback hsm.Source, what string) (*secret.Bytes, error) {
	first, err := l.readPIN(ctx, spec, fallback, what)
	if err != nil || spec != "prompt" && (spec != "" || fallback != nil) {
		return first, err
	}
	again, err := l.readPIN(ctx, "prompt", nil, what+" again")
	if err != nil {
		first.Wipe()
		return nil, err
	}
	defer again.Wipe()
	if !first.Equal(again) {
		first.Wipe()
		return nil, cli.WithHint("nothing was changed: run it again", fmt.Errorf("%s: the two differ", what))
	}
	return first, nil
}
