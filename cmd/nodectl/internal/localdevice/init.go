package localdevice

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// initialising holds the flags of device init.
type initialising struct {
	*Local
	so, newSO string // sources of SO-PINs
	present   string // source of the present PIN
	yes       string // the serial that may be wiped
	options   hsm.InitOptions

	keepsLabel, setsTries bool // whether --label is missing, and --tries is given
}

func InitCommand(a *cli.App) *cobra.Command {
	var i initialising
	c := &cobra.Command{
		Use: "init --device URI", Short: "wipe a device and give it PINs of your own", Args: cobra.NoArgs,
		Long: `Initialises a device for a DKEK of --shares shares, with a new PIN. This deletes
everything on it, so the command first shows its content, and asks unless the
device is blank. A PKCS#11 token shows its content only with its present PIN
(--present-pin-source). A script gives --yes with the serial of the device that it
means.

A blank device takes the SO-PIN that you give, for life. Another device needs its
present SO-PIN and keeps it, unless --new-so-pin-source gives a new one. A wrong
SO-PIN costs one of the tries that the device has for its life. The well-known default
PINs (648219 and 3537363231383830) cannot be set, and no other command accepts them:
replace a default SO-PIN with --new-so-pin-source.

Some PKCS#11 tokens let only their user find out whether they can hold a DKEK. The
command then logs in with the present PIN before it deletes anything. Without that
PIN, the test of any token is incomplete, and is repeated after the wipe. A token
with initialised=yes in its URI keeps its PIN and the keys of other programs:
--pin-source is its present PIN, and no SO-PIN is needed.

To put the device into a cluster, use nodectl dkek create or device replace. They
initialise it again, with the PINs that its node has.`,
		Example: `  nodectl device init --device smartcard-hsm:serial=DENK0100000 --label node-1
  nodectl device init --device smartcard-hsm:serial=DENK0100000 --pin-source file:/run/pin --so-pin-source file:/run/so-pin --yes DENK0100000`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := i.checkOptions(); err != nil {
				return err
			}
			token, err := i.Open(ctx)
			if err != nil {
				return err
			}
			defer token.Close()
			i.keepsLabel, i.setsTries = !c.Flags().Changed("label"), c.Flags().Changed("tries")
			return i.run(ctx, token)
		},
	}
	i.Local = AddFlags(a, c).spendsTries(c)
	i.makes = true
	c.Flags().StringVar(&i.PIN, "pin-source", "",
		"the new PIN, "+cli.SourceHelp+"; by default that of the URI, else prompt")
	c.Flags().StringVar(&i.so, "so-pin-source", "",
		"the SO-PIN, "+cli.SourceHelp+"; by default that of the URI, else prompt")
	c.Flags().StringVar(&i.newSO, "new-so-pin-source", "", "another SO-PIN for a device that has one, "+cli.SourceHelp)
	c.Flags().StringVar(&i.present, "present-pin-source", "",
		"the present PIN of a PKCS#11 token, to see what is on it, "+cli.SourceHelp+"; by default prompt, "+
			"if the token needs it")
	c.Flags().StringVar(&i.options.Label, "label", "",
		"`LABEL` of the device, up to 32 bytes; otherwise it keeps the one that it has")
	c.Flags().IntVar(&i.options.Shares, "shares", 1, "`NUMBER` of shares that make the DKEK, 1 to 255")
	c.Flags().IntVar(&i.options.Tries, "tries", 3, "`NUMBER` of wrong PINs until it is blocked, 1 to 10; a PKCS#11 token decides that itself")
	c.Flags().StringVar(&i.yes, "yes", "", "do not ask, if the device's serial is `SERIAL`")
	return c
}

// checkOptions refuses what no device takes, before the command asks for PINs.
func (i *initialising) checkOptions() error {
	switch o := i.options; {
	case len(o.Label) > 32:
		return cli.UsageErrorf("--label has %d bytes: at most 32 fit", len(o.Label))
	case o.Shares < 1 || o.Shares > 255:
		return cli.UsageErrorf("--shares %d: a DKEK has 1 to 255 shares", o.Shares)
	case o.Tries < 0 || o.Tries > 10: // 0 is the default
		return cli.UsageErrorf("--tries %d: a PIN has 1 to 10 tries", o.Tries)
	}
	return nil
}

func (i *initialising) run(ctx context.Context, token hsm.Token) error {
	if !hsm.NeedsSOPIN(token.Device) {
		return i.runKept(ctx, token)
	}
	if err := unfit(ctx, token); err != nil { // before anybody confirms the loss of its keys
		return i.refused(err)
	}
	seen, err := i.look(ctx, token)
	if err != nil {
		return err
	}
	i.App.PrintTable(i.App.Err, seen.PrintRows)
	if seen.Objects == nil {
		i.App.Infof("give --present-pin-source to see what is on it")
	}
	if seen.Objects == nil && seen.Member != "" {
		i.App.Infof("warning: without its present PIN, the token could not be tested fully before it is erased; " +
			"it is tested again afterwards")
	}
	if i.setsTries && devicekind.Named(seen.Kind).FixedTries {
		i.App.Infof("--tries has no effect: a PKCS#11 token decides itself how many wrong PINs block it")
	}
	if i.keepsLabel {
		i.options.Label = seen.Label
	}
	blank := seen.State == string(hsm.Blank)
	if !blank || len(seen.Objects) > 0 {
		if err := i.confirm(ctx, seen, "is wiped"); err != nil {
			return err
		}
	}
	if !blank {
		if _, err := i.mayTry(ctx, token, soPIN); err != nil {
			return err
		}
	} else if i.newSO != "" {
		return cli.UsageErrorf("--new-so-pin-source is for a device that has an SO-PIN: this one is blank and takes that of --so-pin-source")
	}
	options, err := i.secrets(ctx, token, seen.Serial, blank)
	defer options.PIN.Wipe()
	defer options.SOPIN.Wipe()
	if err != nil {
		return err
	}
	begin := func() error { return i.initialise(ctx, token, seen.Kind, seen.Serial, blank, options) }
	err = begin()
	if errors.Is(err, hsm.ErrNotLoggedIn) { // only its user can find out whether it can hold a DKEK
		if err := i.loginAtPresent(ctx, token); err != nil {
			return err
		}
		err = begin()
	}
	if err != nil {
		return i.refused(err)
	}
	noted := i.setAnew(ctx, seen.Serial, userPIN, nil, nil)
	if seen.Member != "" { // a token, which only its user can test fully
		if err := token.Login(ctx, options.PIN); err != nil {
			return errors.Join(fmt.Errorf("the token is initialised, but not tested: %w", i.WithHint(err)), noted)
		}
	}
	return errors.Join(i.done(ctx, token), noted)
}

// look is Look, with the present PIN if the device shows its content only to its user.
func (i *initialising) look(ctx context.Context, token hsm.Token) (DeviceSummary, error) {
	seen, err := Inspect(ctx, token)
	if err == nil && seen.Objects == nil && i.present != "" {
		if err := i.loginAtPresent(ctx, token); err != nil {
			return seen, err
		}
		seen, err = Inspect(ctx, token)
	}
	if err != nil {
		return seen, i.WithHint(err)
	}
	return seen, nil
}

// loginAtPresent logs in with the PIN that the device has before its initialisation.
func (i *initialising) loginAtPresent(ctx context.Context, token hsm.Token) error {
	pin, err := i.enter(ctx, token, i.present, nil, "present PIN")
	pin.Wipe()
	return err
}

// initialise sends the SO-PIN. A blank card does not compare it, but a blank token may.
func (i *initialising) initialise(ctx context.Context, token hsm.Token, kind, serial string, blank bool, options hsm.InitOptions) error {
	defer i.App.StartProgress("initialising")()
	send := func() error { return token.Initialise(ctx, options) }
	if blank && !devicekind.Named(kind).ChecksSOPINWhenBlank || token.PINDerived || !hsm.NeedsSOPIN(token.Device) {
		return send()
	}
	return i.guardOnce(ctx, serial, soPIN, triesOf(ctx, token, soPIN), options.SOPIN, send)
}

// done shows the device after its initialisation.
func (i *initialising) done(ctx context.Context, token hsm.Token) error {
	seen, err := Inspect(ctx, token)
	if err != nil {
		return i.WithHint(err)
	}
	if seen.Member == cannotBeMember {
		return cli.WithHint("take another token",
			fmt.Errorf("%s %s was erased, and cannot be a member's device: %s", seen.Kind, seen.Serial, seen.MemberWhy))
	}
	i.App.Infof("%s %s is initialised for a DKEK of %s", seen.Kind, seen.Serial, words.Count(i.options.Shares, "share"))
	return i.App.PrintResult(seen, func(w io.Writer) { seen.PrintRows(w) })
}

// confirm asks before keys are deleted. happens says what happens to the device.
func (i *initialising) confirm(ctx context.Context, seen DeviceSummary, happens string) error {
	switch {
	case i.yes == seen.Serial:
		return nil
	case i.yes != "":
		return cli.UsageErrorf("--yes names device %.40s, and this is %s: nothing was changed", i.yes, seen.Serial)
	}
	what := fmt.Sprintf("%s %s %s, and %s", seen.Kind, seen.Serial, happens, seen.loss())
	if !i.App.IsInteractive() {
		return cli.WithHint("read what will be lost, then give --yes "+seen.Serial, cli.UsageErrorf("%s: not done without --yes %s", what, seen.Serial))
	}
	return i.App.Confirm(ctx, what)
}

// secrets fetches the PINs. If there is a new SO-PIN, it replaces the old one first, so that
// the device is never initialised under an SO-PIN that everybody knows.
func (i *initialising) secrets(ctx context.Context, token hsm.Token, serial string, blank bool) (hsm.InitOptions, error) {
	options := i.options
	var err error
	if options.PIN, err = i.fetchNew(ctx, i.PIN, token.PIN, "new PIN"); err != nil {
		return options, err
	}
	fetch := i.fetch
	if blank {
		fetch = i.fetchNew
	}
	if options.SOPIN, err = fetch(ctx, i.so, token.SOPIN, "SO-PIN"); err != nil || i.newSO == "" {
		return options, err
	}
	next, err := i.fetchNew(ctx, i.newSO, nil, "new SO-PIN")
	if err != nil {
		return options, err
	}
	err = i.guard(ctx, serial, soPIN, options.SOPIN, func() error { return ChangeSOPIN(ctx, token, options.SOPIN, next) })
	if err == nil {
		err = i.setAnew(ctx, serial, soPIN, options.SOPIN, next)
	}
	if err != nil {
		next.Wipe()
		return options, i.WithHint(err)
	}
	i.App.Infof("the SO-PIN is changed")
	options.SOPIN.Wipe()
	options.SOPIN = next
	return options, nil
}

// refused adds a hint to the error of an initialisation.
func (i *initialising) refused(err error) error {
	if errors.Is(err, hsm.ErrWrapsNothing) {
		return cli.WithHint("nothing on it was changed; "+DeviceHint(err), err)
	}
	if errors.Is(err, hsm.ErrDefaultPIN) {
		return cli.WithHint("give another with --pin-source; an SO-PIN that the device has is replaced by --new-so-pin-source", err)
	}
	if errors.Is(err, hsm.ErrBadInput) {
		return cli.WithHint("correct what the error names: --label, --shares, --tries or the PIN", err)
	}
	return i.WithHint(err)
}

// ChangeSOPIN replaces the SO-PIN, if the device supports that.
func ChangeSOPIN(ctx context.Context, token hsm.Token, old, new *secret.Bytes) error {
	changer, ok := token.Device.(hsm.SOPINChanger)
	if !ok {
		return fmt.Errorf("the SO-PIN: %w", hsm.ErrUnsupported)
	}
	return changer.ChangeSOPIN(ctx, old, new)
}
