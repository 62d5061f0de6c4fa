package devicecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// Local holds the flags that select a device for a command to open directly. No node may have the device
// open at the same time.
type Local struct {
	App            *cli.App
	cfg            settings.Config // cfg.Device comes from --device, or else from the configuration
	configPath     string          // --config
	PIN            string          // --pin-source: where to read the PIN, not the PIN itself
	allowLastTry   bool            // --last-try
	resendRejected bool            // --again
	forEnrolment   bool            // passed to localdevice.OpenDevice
	createIfAbsent bool            // whether Open may create a missing software device
}

// addLocalFlags adds --device and --config to c, and returns the Local that receives their values.
func addLocalFlags(a *cli.App, c *cobra.Command) *Local {
	l := &Local{App: a}
	c.Flags().StringVar(&l.cfg.Device, "device", "",
		"open the device at `URI` directly, while no node is using it: "+
			"smartcard-hsm:serial=..., pkcs11:serial=... or soft:/path")
	c.Flags().StringVar(&l.configPath, "config", "", "open the device specified in the node's configuration `FILE`")
	return l
}

// pinSourceHelp ends the description of a flag that overrides a PIN source in the device's URI.
const pinSourceHelp = cli.SourceHelp + "; by default the source in the device's URI, or else a prompt"

// WithPINFlags adds the flags of commands that log in.
func (l *Local) WithPINFlags(c *cobra.Command) *Local {
	c.Flags().StringVar(&l.PIN, "pin-source", "", "the device's PIN, "+pinSourceHelp)
	return l.withRetryFlags(c)
}

// withRetryFlags adds the flags that override the safeguards against blocking a PIN.
func (l *Local) withRetryFlags(c *cobra.Command) *Local {
	c.Flags().BoolVar(&l.allowLastTry, "last-try", false,
		"send the PIN even if only one try is left before it is blocked")
	c.Flags().BoolVar(&l.resendRejected, "again", false, "send the PIN even if the device rejected it before")
	return l
}

// IsSpecified reports whether --device or --config was given.
func (l *Local) IsSpecified() bool { return l.cfg.Device != "" || l.configPath != "" }

// Open opens the device. The caller closes it.
func (l *Local) Open(ctx context.Context) (hsm.Token, error) {
	if !l.IsSpecified() {
		return hsm.Token{}, usage.Errorf("no device specified: pass --device URI, or the node's --config FILE")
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
	open := l.App.Devices // an optional replacement for localdevice.OpenDevice
	if open == nil {
		open = localdevice.OpenDevice
	}
	token, err := open(ctx, l.cfg.Device, seal, l.forEnrolment)
	if err != nil {
		return hsm.Token{}, l.WithHint(err)
	}
	return token, nil
}

// loadConfig reads the --config file, if there is one. It passes Load a stand-in command that has only
// --device, because other flags of the real command may share a name with an unrelated setting.
func (l *Local) loadConfig(ctx context.Context) error {
	if l.configPath == "" {
		return nil
	}
	standIn := &cobra.Command{}
	device := l.cfg.Device
	standIn.Flags().StringVar(&l.cfg.Device, "device", device, "")
	if device != "" { // mark the flag as set, so that it takes precedence over the file
		if err := standIn.Flags().Set("device", device); err != nil {
			return err
		}
	}
	return l.cfg.Load(ctx, standIn, l.App.Getenv, l.configPath)
}

// readSealSecret returns the configured node's seal secret if the node's software device is encrypted under
// that secret, and nil otherwise.
func (l *Local) readSealSecret(ctx context.Context) (*secret.Bytes, error) {
	hasOwnSecret := strings.Contains(l.cfg.Device, "seal-source=")
	if l.configPath == "" || !devicekind.OfURI(l.cfg.Device).Software || hasOwnSecret {
		return nil, nil
	}
	const what = "seal secret"
	source, err := secret.ParseSource(l.cfg.SealSource, what)
	if err != nil {
		return nil, &usage.Error{Cause: err}
	}
	seal, err := secret.ReadKey(ctx, source, what)
	if err != nil {
		return nil, cli.WithHint("correct seal-source in "+l.configPath, err)
	}
	return seal, nil
}

// WithHint adds a hint and the device's name to err. An error that already has a hint is returned
// unchanged, as is an interruption.
func (l *Local) WithHint(err error) error {
	var deviceErr *hsm.Error
	if hints.Has(err) || errors.Is(err, context.Canceled) {
		return err
	}
	hint := localdevice.DeviceHint(err)
	if hint == "" { // fall back to the hints for operating system and storage errors
		return localdevice.WithDeviceHint(&l.cfg, err)
	}
	// Add the URI unless the error already identifies the device.
	if uri := drivers.Redact(l.cfg.Device); !errors.As(err, &deviceErr) && !strings.Contains(err.Error(), uri) {
		err = fmt.Errorf("device %s: %w", uri, err)
	}
	return cli.WithHint(hint, err)
}

// Login logs in with the PIN from --pin-source, the device's URI or a prompt, in that order of preference.
func (l *Local) Login(ctx context.Context, token hsm.Token) error {
	pin, err := l.readPINAndLogin(ctx, token, l.PIN, token.PIN, "PIN")
	pin.Wipe()
	return err
}

// readPINAndLogin reads a PIN with readPIN and logs in with it. The caller must wipe the returned PIN.
func (l *Local) readPINAndLogin(
	ctx context.Context, token hsm.Token, spec string, fallback hsm.Source, what string,
) (*secret.Bytes, error) {
	pin, err := l.readPIN(ctx, spec, fallback, what)
	if err != nil {
		return nil, err
	}
	if err := l.loginWithPIN(ctx, token, pin); err != nil {
		pin.Wipe()
		return nil, err
	}
	return pin, nil
}

// loginWithPIN logs in with pin, under the safeguards of attemptPIN.
func (l *Local) loginWithPIN(ctx context.Context, token hsm.Token, pin *secret.Bytes) error {
	return l.attemptPIN(ctx, token, userPIN, pin, false /* changesPIN */, func() error { return token.Login(ctx, pin) })
}

// attemptPIN calls send, which presents pin to the device, under two safeguards. checkCanTryPIN protects the
// last try, and sendGuarded refuses a PIN that the device has rejected before. The second safeguard is skipped
// if the device's PINs are derived from the seal secret.
//
// changesPIN means that send replaces pin with a new PIN. It matters if the device's response is lost. Normally
// pin may then be sent again, provided that the retry counter shows no failed try. But a successful change
// also costs no try, and makes pin wrong. sendGuardedStrict therefore treats a lost response as a rejection.
func (l *Local) attemptPIN(
	ctx context.Context, token hsm.Token, kind pinKind, pin *secret.Bytes, changesPIN bool, send func() error,
) error {
	info, err := l.checkCanTryPIN(ctx, token, kind)
	if err != nil {
		return err
	}
	switch {
	case token.PINDerived:
		err = send()
	case changesPIN:
		err = l.sendGuardedStrict(ctx, info.Serial, kind, pin, send)
	default:
		err = l.sendGuarded(ctx, info.Serial, kind, readRetryCounter(ctx, token, kind), pin, send)
	}
	if err != nil {
		return l.WithHint(err)
	}
	return nil
}

// checkCanTryPIN returns the device's Info. It fails if the device has no PINs yet, or if the given kind
// of PIN has exactly one try left and --last-try was not given.
func (l *Local) checkCanTryPIN(ctx context.Context, token hsm.Token, kind pinKind) (hsm.Info, error) {
	info, err := token.Info(ctx)
	if err != nil {
		return info, l.WithHint(err)
	}
	// A blank device normally has no PINs. The exception is a PKCS #11 token that its owner has already
	// initialised, for which NeedsSOPIN is false.
	if info.State == hsm.Blank && hsm.NeedsSOPIN(token.Device) {
		cause := hsm.ErrNotInitialised
		if !token.Capabilities().Wraps() { // initialising the device would not make it usable
			cause = hsm.ErrWrapsNothing
		}
		return info, l.WithHint(&hsm.Error{Op: "login", Device: info.Kind + " " + info.Serial, Err: cause})
	}

	tries, err := token.Tries(ctx)
	if err != nil {
		return info, l.WithHint(err)
	}
	device := info.Kind + " " + info.Serial
	if kind == soPIN {
		return info, l.checkLastTry(device, kind, tries.SO)
	}
	err = l.checkLastTry(device, kind, tries.User)
	if err != nil && tries.SO != 0 && tries.SO != 1 { // an unblock needs an SO-PIN with a try to spare
		err = cli.WithHint(lastTryHint+"; otherwise set a new PIN with the SO-PIN: nodectl device pin unblock", err)
	}
	return info, err
}

const lastTryHint = "if you are sure that the value is correct, pass --last-try"

// checkLastTry returns an error if exactly one try is left and --last-try was not given.
func (l *Local) checkLastTry(device string, kind pinKind, left int) error {
	if left != 1 || l.allowLastTry {
		return nil
	}
	return cli.WithHint(lastTryHint,
		fmt.Errorf("%s: the %s was not sent, because only one try is left before it is blocked", device, kind))
}

// readPIN reads a PIN from the source that the flag value spec names. If spec is empty, it uses fallback,
// the source in the device's URI, or prompts if that is nil. what names the PIN in prompts and errors.
func (l *Local) readPIN(ctx context.Context, spec string, fallback hsm.Source, what string) (*secret.Bytes, error) {
	source := fallback
	if spec != "" || source == nil {
		var err error
		if source, err = secret.ParseSource(cmp.Or(spec, "prompt"), what); err != nil {
			return nil, &usage.Error{Cause: err}
		}
	}
	fetched, err := source(ctx)
	if err != nil {
		return nil, cli.WithHint(
			"correct the source of the "+what+", or use another: file:PATH, credential:NAME, fd:N or prompt", err)
	}
	return fetched, nil
}

// readNewPIN is like readPIN, for a PIN that is about to be set. If readPIN chooses to prompt, the PIN
// must be typed twice: input is not echoed, and a mistyped SO-PIN lasts for the life of the device.
func (l *Local) readNewPIN(ctx context.Context, spec string, fallback hsm.Source, what string) (*secret.Bytes, error) {
	first, err := l.readPIN(ctx, spec, fallback, what)
	prompted := spec == "prompt" || (spec == "" && fallback == nil)
	if err != nil || !prompted {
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
		return nil, cli.WithHint("nothing was changed: run the command again",
			fmt.Errorf("%s: the two entries do not match", what))
	}
	return first, nil
}
