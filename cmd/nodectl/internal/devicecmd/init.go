package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// initCmd holds the flags of "nodectl device init", which wipes a device and sets its PIN.
//
// Three hazards determine the order of its steps. The wipe destroys keys, so the user first sees and confirms
// the contents. A PKCS #11 token may be unable to wrap keys under a DKEK, so it is tested before and after the
// wipe. A few wrong SO-PINs block a device permanently, so sendGuarded and sendGuardedStrict record each
// rejected PIN on disk and do not send it again.
type initCmd struct {
	*Local
	soPINSource, newSOPINSource string // --so-pin-source and --new-so-pin-source
	currentPINSource            string // --present-pin-source
	confirmedSerial             string // --yes: the serial number of the device that may be wiped
	options                     hsm.InitOptions

	keepLabel  bool // --label was omitted
	triesGiven bool // --tries was specified
}

// deviceInit returns the command "nodectl device init".
func deviceInit(a *cli.App) *cobra.Command {
	var i initCmd
	c := &cobra.Command{
		Use: "init --device URI", Short: "wipe a device and set its PINs", Args: cobra.NoArgs,
		Long: `Wipes a device, sets a new PIN, and prepares the device to receive a DKEK in the
number of shares set by --shares. The command first shows the device's contents,
and prompts for confirmation unless the device is blank. In a script, pass --yes
with the device's serial number. A PKCS#11 token shows its contents only if you
pass its current PIN with --present-pin-source.

On a blank device, the command sets the SO-PIN (security officer's PIN). Any other
device requires its current SO-PIN, and retains it unless you pass --new-so-pin-source.
A wrong SO-PIN permanently uses up one of the device's tries. The well-known default
PINs (648219 and 3537363231383830) cannot be set, and other commands refuse to use
them: replace a default SO-PIN with --new-so-pin-source.

Before it wipes a PKCS#11 token, the command tests whether the token can hold a DKEK.
Some tokens require the current PIN for this test. On the others, the test is
incomplete without that PIN, and is repeated after the wipe. A token with
initialised=yes in its URI retains its PIN and the keys of other programs:
--pin-source is its current PIN, and no SO-PIN is needed.

To add the device to a cluster, use nodectl cluster setup or device replace. They
initialise it again, with the PINs that its node uses.`,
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
			i.keepLabel, i.triesGiven = !c.Flags().Changed("label"), c.Flags().Changed("tries")
			return i.run(ctx, token)
		},
	}
	i.Local = addLocalFlags(a, c).withRetryFlags(c)
	i.createIfAbsent = true
	c.Flags().StringVar(&i.PIN, "pin-source", "", "the new PIN, "+pinSourceHelp)
	c.Flags().StringVar(&i.soPINSource, "so-pin-source", "", "the SO-PIN, "+pinSourceHelp)
	c.Flags().StringVar(&i.newSOPINSource, "new-so-pin-source", "",
		"a new SO-PIN to replace the device's current one, "+cli.SourceHelp)
	c.Flags().StringVar(&i.currentPINSource, "present-pin-source", "",
		"the current PIN of a PKCS#11 token, used to list its contents, "+cli.SourceHelp+
			"; by default a prompt, if the token requires the PIN")
	c.Flags().StringVar(&i.options.Label, "label", "",
		"`LABEL` of the device, up to 32 bytes; by default the label is unchanged")
	c.Flags().IntVar(&i.options.Shares, "shares", 1, "`NUMBER` of DKEK shares that the device will expect, 1 to 255")
	c.Flags().IntVar(&i.options.Tries, "tries", 3,
		"`NUMBER` of wrong attempts that block the PIN, 1 to 10; a PKCS#11 token sets its own limit")
	c.Flags().StringVar(&i.confirmedSerial, "yes", "",
		"skip the confirmation prompt if the device's serial number is `SERIAL`")
	return c
}

// checkOptions rejects values that no device accepts, before the command prompts for PINs.
func (i *initCmd) checkOptions() error {
	switch o := i.options; {
	case len(o.Label) > 32:
		return usage.Errorf("--label must be at most 32 bytes, got %d", len(o.Label))
	case o.Shares < 1 || o.Shares > 255:
		return usage.Errorf("--shares must be between 1 and 255, got %d", o.Shares)
	case o.Tries < 0 || o.Tries > 10: // 0 selects the default
		return usage.Errorf("--tries must be between 1 and 10, got %d", o.Tries)
	}
	return nil
}

// run prints the device's contents, obtains confirmation unless the device is blank and empty, and
// initialises it.
func (i *initCmd) run(ctx context.Context, token hsm.Token) error {
	if !hsm.NeedsSOPIN(token.Device) { // the URI has initialised=yes: the token's owner manages its PINs
		return i.runPreinitialised(ctx, token)
	}
	if err := checkCanWrap(ctx, token); err != nil { // fail before the user agrees to lose the keys
		return i.withInitHint(err)
	}

	summary, err := i.inspect(ctx, token)
	if err != nil {
		return err
	}
	i.App.PrintTable(i.App.Err, summary.PrintRows)
	if summary.Objects == nil { // the device hides its objects until a login
		i.App.Infof("pass --present-pin-source to list the keys on the device")
	}
	if summary.Objects == nil && summary.needsWrapTest() {
		i.App.Infof("warning: without its current PIN, the token could not be tested fully for DKEK support; " +
			"the test will be repeated after the token is wiped. To run the full test first, pass --present-pin-source")
	}
	if i.triesGiven && devicekind.Named(summary.Kind).FixedTries {
		i.App.Infof("--tries has no effect: a PKCS#11 token sets its own limit on wrong PINs")
	}
	if i.keepLabel {
		i.options.Label = summary.Label
	}

	blank := summary.State == string(hsm.Blank)
	if !blank || len(summary.Objects) > 0 {
		if err := i.confirm(ctx, summary, "will be wiped"); err != nil {
			return err
		}
	}
	if !blank {
		// Fail before the prompts for the PINs if the SO-PIN has one try left, unless --last-try was given.
		if _, err := i.checkCanTryPIN(ctx, token, soPIN); err != nil {
			return err
		}
	} else if i.newSOPINSource != "" {
		return usage.Errorf(
			"--new-so-pin-source cannot be used with a blank device: set its first SO-PIN with --so-pin-source")
	}
	return i.wipeAndReport(ctx, token, summary, blank)
}

// wipeAndReport reads the PINs, initialises the device and prints the result. summary and blank describe the
// device before the wipe.
func (i *initCmd) wipeAndReport(ctx context.Context, token hsm.Token, summary DeviceSummary, blank bool) error {
	options, err := i.preparePINs(ctx, token, summary.Serial, blank)
	defer options.PIN.Wipe()
	defer options.SOPIN.Wipe()
	if err != nil {
		return err
	}
	tryInit := func() error { return i.initialise(ctx, token, summary.Kind, summary.Serial, blank, options) }
	err = tryInit()
	if errors.Is(err, hsm.ErrNotLoggedIn) { // the token needs a login to test whether it can hold a DKEK
		if err := i.loginWithCurrentPIN(ctx, token); err != nil {
			return err
		}
		err = tryInit()
	}
	if err != nil {
		return i.withInitHint(err)
	}

	// The device has a new PIN, so the record of rejected PINs is obsolete. The device is initialised even if
	// clearing the record fails, so that error is returned after the result has been printed.
	recordErr := i.recordPINChange(ctx, summary.Serial, userPIN, nil /* oldPIN */, nil /* newPIN */)
	if summary.needsWrapTest() { // reportResult repeats the test, which is complete only after a login
		if err := token.Login(ctx, options.PIN); err != nil {
			err = fmt.Errorf("the token was initialised, but the login to test it failed, "+
				"so its DKEK support is unconfirmed: %w", i.WithHint(err))
			return errors.Join(err, recordErr)
		}
	}
	reportErr := i.reportResult(ctx, token)
	return errors.Join(reportErr, recordErr)
}

// inspect calls [Inspect]. If the device hides its objects and --present-pin-source was given, inspect
// logs in and tries again.
func (i *initCmd) inspect(ctx context.Context, token hsm.Token) (DeviceSummary, error) {
	summary, err := Inspect(ctx, token)
	if err == nil && summary.Objects == nil && i.currentPINSource != "" {
		if err := i.loginWithCurrentPIN(ctx, token); err != nil {
			return summary, err
		}
		summary, err = Inspect(ctx, token)
	}
	if err != nil {
		return summary, i.WithHint(err)
	}
	return summary, nil
}

// loginWithCurrentPIN logs in with the PIN that the device has before its initialisation.
func (i *initCmd) loginWithCurrentPIN(ctx context.Context, token hsm.Token) error {
	pin, err := i.readPINAndLogin(ctx, token, i.currentPINSource, nil /* fallback */, "current PIN")
	pin.Wipe()
	return err
}

// initialise wipes and initialises the device. A wrong SO-PIN normally costs a try, so checkLastTry protects the
// last try, and sendGuarded withholds an SO-PIN that the device has already rejected. Both are skipped if:
//
//   - The device is blank and adopts any SO-PIN. A card does, but a blank PKCS #11 token may verify it.
//   - The device's PIN is derived from its seal secret rather than supplied by the user (token.PINDerived).
//   - The token's owner has already initialised it, so it needs no SO-PIN.
func (i *initCmd) initialise(
	ctx context.Context, token hsm.Token, kind, serial string, blank bool, options hsm.InitOptions,
) error {
	defer i.App.StartProgress("initialising")()
	send := func() error { return token.Initialise(ctx, options) }
	acceptsAnySOPIN := blank && !devicekind.Named(kind).ChecksSOPINWhenBlank
	if acceptsAnySOPIN || token.PINDerived || !hsm.NeedsSOPIN(token.Device) {
		return send()
	}
	counter := readRetryCounter(ctx, token, soPIN)
	if err := i.checkLastTry(kind+" "+serial, soPIN, counter.left); err != nil {
		return err
	}
	return i.sendGuarded(ctx, serial, soPIN, counter, options.SOPIN, send)
}

// reportResult prints a summary of the initialised device. It returns an error instead if the device turns
// out to be unusable for a member.
func (i *initCmd) reportResult(ctx context.Context, token hsm.Token) error {
	summary, err := Inspect(ctx, token)
	if err != nil {
		return i.WithHint(err)
	}
	if summary.Member == ineligible { // Member reports whether a PKCS #11 token can be a member's device
		return cli.WithHint("use another token",
			fmt.Errorf("%s %s was erased, but cannot be a member's device: %s",
				summary.Kind, summary.Serial, summary.MemberWhy))
	}
	i.App.Infof("%s %s is initialised for a DKEK of %s",
		summary.Kind, summary.Serial, words.Count(i.options.Shares, "share"))
	return i.App.PrintResult(summary, func(w io.Writer) { summary.PrintRows(w) })
}

// confirm obtains consent to delete the device's keys, from --yes or at a prompt. effect describes what
// happens to the device, such as "will be wiped".
func (i *initCmd) confirm(ctx context.Context, summary DeviceSummary, effect string) error {
	switch {
	case i.confirmedSerial == summary.Serial:
		return nil
	case i.confirmedSerial != "":
		return usage.Errorf("--yes %.40s does not match the device's serial number %s: nothing was changed",
			i.confirmedSerial, summary.Serial)
	}
	what := fmt.Sprintf("%s %s %s, and %s", summary.Kind, summary.Serial, effect, summary.describeLoss())
	if !i.App.IsInteractive() {
		return cli.WithHint("check what will be lost, then pass --yes "+words.ShellQuote(summary.Serial),
			usage.Errorf("%s: not done without --yes %s", what, words.ShellQuote(summary.Serial)))
	}
	return i.App.Confirm(ctx, what)
}

// preparePINs reads the new PIN and the SO-PIN, and returns them in a copy of i.options. The caller must
// wipe both, even after an error.
//
// With --new-so-pin-source, preparePINs also changes the SO-PIN on the device. Doing so first ensures that
// the device is not initialised under a well-known SO-PIN.
func (i *initCmd) preparePINs(
	ctx context.Context, token hsm.Token, serial string, blank bool,
) (hsm.InitOptions, error) {
	options := i.options
	var err error
	if options.PIN, err = i.readNewPIN(ctx, i.PIN, token.PIN, "new PIN"); err != nil {
		return options, err
	}
	readSOPIN := i.readPIN
	if blank { // a blank device adopts the SO-PIN that it receives
		readSOPIN = i.readNewPIN
	}
	options.SOPIN, err = readSOPIN(ctx, i.soPINSource, token.SOPIN, "SO-PIN")
	if err != nil || i.newSOPINSource == "" {
		return options, err
	}

	newSOPIN, err := i.readNewPIN(ctx, i.newSOPINSource, nil /* fallback */, "new SO-PIN")
	if err != nil {
		return options, err
	}
	change := func() error { return localdevice.ChangeSOPIN(ctx, token, options.SOPIN, newSOPIN) }
	if err := i.sendGuardedStrict(ctx, serial, soPIN, options.SOPIN, change); err != nil {
		newSOPIN.Wipe()
		return options, i.WithHint(err)
	}
	if err := i.recordPINChange(ctx, serial, soPIN, options.SOPIN, newSOPIN); err != nil {
		newSOPIN.Wipe()
		return options, i.WithHint(err)
	}
	i.App.Infof("the SO-PIN was changed")
	options.SOPIN.Wipe()
	options.SOPIN = newSOPIN
	return options, nil
}

// withInitHint adds a hint to an initialisation error.
func (i *initCmd) withInitHint(err error) error {
	if errors.Is(err, hsm.ErrWrapsNothing) {
		return cli.WithHint("nothing on the device was changed; "+localdevice.DeviceHint(err), err)
	}
	if errors.Is(err, hsm.ErrDefaultPIN) {
		return cli.WithHint(
			"choose a different PIN with --pin-source, or replace a default SO-PIN with --new-so-pin-source", err)
	}
	if errors.Is(err, hsm.ErrBadInput) {
		return cli.WithHint("correct the rejected value: --label, --shares, --tries or the PIN", err)
	}
	return i.WithHint(err)
}
