package devicecmd

import (
	"context"
	"errors"
	"net"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// devicePIN returns the command group "nodectl device pin".
//
// Its commands send the PINs to a running node (setNodePIN), or else open the device directly
// (setLocalPIN). A source specifies where to read a PIN, such as file:PATH or prompt.
func devicePIN(a *cli.App) *cobra.Command {
	return cli.GroupCommand("pin", "change or unblock the PIN of a node's device, or of a device on this machine",
		devicePINChange(a), devicePINUnblock(a))
}

func devicePINChange(a *cli.App) *cobra.Command {
	var oldSource, newSource string
	var changeSO bool
	var l *Local
	c := &cobra.Command{
		Use: "change", Short: "change the PIN", Args: cobra.NoArgs,
		Long: `Changes the PIN of a node's device, and writes the new one to the file or credential
that pin-source names in the device's URI. You cannot change the PIN of a software
device whose URI has no pin-source, because that PIN is derived from the seal secret.

With --device, or with the --config of a stopped node, the command opens the device
directly. You can then pass --so to change the SO-PIN instead. A wrong
SO-PIN permanently uses up one try. The well-known default PIN and SO-PIN (648219,
3537363231383830) are accepted as current values, but not as new ones.`,
		Example: `  nodectl device pin change
  nodectl device pin change --device smartcard-hsm:serial=DENK0100000
  nodectl device pin change --so --device smartcard-hsm:serial=DENK0100000`,
		RunE: func(c *cobra.Command, _ []string) error {
			switch {
			case l.IsSpecified() && changeSO:
				return setLocalPIN(a, c, l, pinChange{
					authSource: oldSource, newSource: newSource, authKind: soPIN, newKind: soPIN,
					send: localdevice.ChangeSOPIN,
				})
			case l.opensDirectly(c.Context()):
				return setLocalPIN(a, c, l, pinChange{
					authSource: oldSource, newSource: newSource, authKind: userPIN, newKind: userPIN,
					send: func(ctx context.Context, t hsm.Token, old, new *hsm.Secret) error {
						return t.ChangePIN(ctx, old, new)
					},
				})
			case changeSO:
				return usage.Errorf(
					"--so requires direct access to the device: stop its node, and pass --device URI or --config FILE")
			}
			return setNodePIN(a, c, l.configPath, api.DevicePINChange,
				cli.SecretInput{Name: "current PIN", Source: oldSource},
				cli.SecretInput{Name: "new PIN", Source: newSource})
		},
	}
	l = addLocalFlags(a, c).withRetryFlags(c)
	c.Flags().StringVar(&oldSource, "source", "prompt", "the current PIN, "+cli.SourceHelp)
	c.Flags().StringVar(&newSource, "new-source", "prompt", "the new PIN, "+cli.SourceHelp)
	c.Flags().BoolVar(&changeSO, "so", false, "change the SO-PIN")
	return c
}

func devicePINUnblock(a *cli.App) *cobra.Command {
	var soSource, newSource string
	var l *Local
	c := &cobra.Command{
		Use: "unblock", Short: "set a new PIN with the SO-PIN", Args: cobra.NoArgs,
		Long: `Uses the SO-PIN to set the device's PIN and reset its retry counter. By default,
the PIN is reset to the one that the node uses (pin-source in the device's URI).
The SO-PIN defaults to the one entered on the node, or to so-pin-source in the URI.
A software device without these sources derives both from the seal secret.

A PIN from --new-source is written to the file or credential that pin-source names.

With --device, or with the --config of a stopped node, the command opens the device
directly. It then defaults to the sources in the URI, or prompts.`,
		Example: `  nodectl device pin unblock
  nodectl device pin unblock --device smartcard-hsm:serial=DENK0100000`,
		RunE: func(c *cobra.Command, _ []string) error {
			if l.opensDirectly(c.Context()) {
				return setLocalPIN(a, c, l, pinChange{
					authSource: soSource, newSource: newSource, authKind: soPIN, newKind: userPIN,
					send: func(ctx context.Context, t hsm.Token, so, new *hsm.Secret) error {
						return t.UnblockPIN(ctx, so, new)
					},
				})
			}
			return setNodePIN(a, c, l.configPath, api.DevicePINUnblock,
				cli.SecretInput{Name: "SO-PIN", Source: soSource}, cli.SecretInput{Name: "new PIN", Source: newSource})
		},
	}
	l = addLocalFlags(a, c).withRetryFlags(c)
	c.Flags().StringVar(&soSource, "so-pin-source", "", "the SO-PIN, "+cli.SourceHelp+"; by default the node's own")
	c.Flags().StringVar(&soSource, "source", "", "`SOURCE`, the same as --so-pin-source")
	c.Flags().StringVar(&newSource, "new-source", "",
		"the new PIN, "+cli.SourceHelp+"; by default the one that the node uses")
	return c
}

// opensDirectly reports whether the user has specified a device, or the configuration of a node that is not running.
func (l *Local) opensDirectly(ctx context.Context) bool {
	if l.cfg.Device != "" || l.configPath == "" {
		return l.IsSpecified()
	}
	conn, err := net.Dial("unix", l.loadNode(ctx).Socket) // without a configuration, Open reports the error
	if err == nil {
		conn.Close()
	}
	return err != nil
}

// setNodePIN requests that a running node change or unblock its device's PIN, depending on route. configFlag is the
// value of --config.
func setNodePIN(a *cli.App, c *cobra.Command, configFlag, route string, authPIN, newPIN cli.SecretInput) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	node, err := sealcmd.LoadLocalNode(ctx, a, configFlag)
	if err != nil {
		return err
	}
	socket, err := a.SocketClient() // fail before prompting for a PIN
	if err != nil {
		return err
	}
	socket.Close()
	for _, input := range []*cli.SecretInput{&authPIN, &newPIN} {
		if input.Source == "" {
			continue
		}
		if input.Value, err = input.Read(ctx); err != nil {
			return err
		}
		defer input.Value.Wipe()
	}
	var file pinFile
	if newPIN.Value != nil {
		if file, err = stagePINFile(ctx, node, node.Device, userPIN, newPIN.Value); err != nil {
			return err
		}
		defer file.discard()
	}

	var ack api.Ack
	if err := a.SendSecrets(ctx, route, &ack, authPIN, newPIN); err != nil {
		return file.explainInterruption(ctx, err)
	}
	if newPIN.Value == nil {
		return a.ReportSuccess(ack, "the device's PIN was reset to the one that the node uses, with all tries left")
	}
	if err := file.commit(); err != nil {
		return err
	}
	return file.report(a, userPIN)
}

// pinChange describes how to set a PIN on a device that the command opens directly.
type pinChange struct {
	authSource, newSource string // sources of the PIN that authorises the change, and of the new PIN
	authKind, newKind     pinKind
	send                  func(ctx context.Context, token hsm.Token, authPIN, newPIN *hsm.Secret) error
}

// unblocks reports whether the SO-PIN authorises a new user PIN, as opposed to a PIN replacing itself.
func (p pinChange) unblocks() bool { return p.authKind != p.newKind }

func (k pinKind) String() string {
	if k == soPIN {
		return "SO-PIN"
	}
	return "PIN"
}

// setLocalPIN opens the device and applies change. It then updates the on-disk record of rejected PINs, which
// prevents later commands from losing a try to a PIN that is known to be wrong.
func setLocalPIN(a *cli.App, c *cobra.Command, l *Local, change pinChange) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	token, err := l.Open(ctx)
	if err != nil {
		return err
	}
	defer token.Close()
	// A software device without a pin-source has a PIN that is derived from the seal secret. Its node always logs in
	// with that PIN, so the only permitted change is an unblock that restores it.
	restoresConfiguredPIN := change.unblocks() && change.newSource == ""
	if token.PINDerived && !restoresConfiguredPIN {
		return cli.WithHint(
			"to reset the device to the derived PIN, run nodectl device pin unblock without --new-source",
			errors.New("cannot set a different PIN: "+
				"the node derives this device's PIN from the seal secret, and could not log in at its next start"))
	}
	info, err := l.checkCanTryPIN(ctx, token, change.authKind) // fail before prompting for a PIN
	if err != nil {
		return err
	}

	var authFallback, newFallback hsm.Source
	if change.unblocks() { // default to the sources in the device's URI
		authFallback, newFallback = token.SOPIN, token.PIN
	}
	authPIN, err := l.readPIN(ctx, change.authSource, authFallback, "current "+change.authKind.String())
	if err != nil {
		return err
	}
	defer authPIN.Wipe()
	newPIN, err := l.readNewPIN(ctx, change.newSource, newFallback, "new "+change.newKind.String())
	if err != nil {
		return err
	}
	defer newPIN.Wipe()

	var file pinFile
	if !restoresConfiguredPIN {
		if file, err = stagePINFile(ctx, l.loadNode(ctx), l.cfg.Device, change.newKind, newPIN); err != nil {
			return err
		}
		defer file.discard()
	}

	replacesAuthPIN := !change.unblocks()
	send := func() error { return change.send(ctx, token, authPIN, newPIN) }
	if err := l.attemptPIN(ctx, token, change.authKind, authPIN, replacesAuthPIN, send); err != nil {
		return file.explainInterruption(ctx, err)
	}

	var oldPIN *hsm.Secret // unknown after an unblock
	if replacesAuthPIN {
		oldPIN = authPIN
	}
	recordErr := l.recordPINChange(ctx, info.Serial, change.newKind, oldPIN, newPIN)
	if err := file.commit(); err != nil || recordErr != nil {
		return errors.Join(err, recordErr)
	}
	return file.report(a, change.newKind)
}
