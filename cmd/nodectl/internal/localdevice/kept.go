package localdevice

import (
	"context"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
)

// This file has what is different for a token that its owner keeps, with initialised=yes in its
// URI. It has a PIN before its first initialisation, and keeps that PIN.

// runPreinitialised initialises a token that its owner keeps. Only its user sees what is on it, so the
// command logs in first.
func (i *initCmd) runPreinitialised(ctx context.Context, token hsm.Token) error {
	if i.newSOPINSource != "" {
		return cli.UsageErrorf("--new-so-pin-source is not for a token with initialised=yes: its owner keeps its SO-PIN")
	}
	pin, err := i.readPINAndLogin(ctx, token, i.PIN, token.PIN, "PIN")
	if err != nil {
		return err
	}
	defer pin.Wipe()
	if err := checkCanWrap(ctx, token); err != nil {
		return i.withInitHint(err)
	}
	summary, err := Inspect(ctx, token)
	if err != nil {
		return i.WithHint(err)
	}
	i.App.PrintTable(i.App.Err, summary.PrintRows)
	if summary.State != string(hsm.Blank) {
		if err := i.confirm(ctx, summary, "loses what keycustodian has put there"); err != nil {
			return err
		}
	}
	options := i.options
	options.PIN = pin
	err = i.initialise(ctx, token, summary.Kind, summary.Serial, false, options)
	if err == nil {
		err = token.Login(ctx, pin) // only its user sees its new state
	}
	if err != nil {
		return i.withInitHint(err)
	}
	return i.reportResult(ctx, token)
}
