package devicecmd

import (
	"context"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
)

// This file handles a PKCS #11 token that its owner has already initialised, which initialised=yes in the
// URI indicates. Such a token has a PIN before keycustodian first uses it, and retains that PIN.
// Initialising it deletes only the objects that keycustodian has stored there.

// runPreinitialised runs "nodectl device init" on a token with initialised=yes. It logs in first, because
// the token hides its contents until then.
func (i *initCmd) runPreinitialised(ctx context.Context, token hsm.Token) error {
	if i.newSOPINSource != "" {
		return usage.Errorf("--new-so-pin-source cannot be used with initialised=yes in the URI: " +
			"the token's owner manages its SO-PIN")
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
		if err := i.confirm(ctx, summary, "will lose everything that keycustodian stored on it"); err != nil {
			return err
		}
	}

	options := i.options
	options.PIN = pin
	if err := i.initialise(ctx, token, summary.Kind, summary.Serial, false /* blank */, options); err != nil {
		return i.withInitHint(err)
	}
	if err := token.Login(ctx, pin); err != nil { // the new state is visible only after a login
		return i.withInitHint(err)
	}
	return i.reportResult(ctx, token)
}
