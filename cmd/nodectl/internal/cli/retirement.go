package cli

import (
	"context"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// CheckEscrowBeforeRetirement returns an error if the caller is in the escrow of the new DKEK, but cannot decrypt their
// file, which is searched for in dir. loadKeys is nil if there is no escrow key.
func (a *App) CheckEscrowBeforeRetirement(ctx context.Context, remote *client.Client, dir string,
	loadKeys func(context.Context) ([]*age.X25519Identity, error)) error {
	d, err := remote.DKEKStatus(ctx)
	if err != nil || d.Escrow == nil || !safety.MayDelayRetirement(d) {
		return err
	}
	signer, err := a.LoadKey(ctx)
	if err != nil {
		return err
	}
	fingerprint, err := trust.SignerFingerprint(signer)
	if err != nil {
		return err
	}
	list, err := remote.OperatorList(ctx)
	if err != nil {
		return err
	}
	isCallerInEscrow := func(o api.OperatorKey) bool {
		return o.Fingerprint == fingerprint && slices.Contains(d.Escrow.People, o.Name)
	}
	if !slices.ContainsFunc(list.Operators, isCallerInEscrow) {
		a.Infof("note: you have no escrow file to verify; each of %s checks theirs with nodectl dkek check",
			strings.Join(d.Escrow.People, ", "))
		return nil
	}
	if err := escrowfile.CheckBeforeRetirement(ctx, dir, d, loadKeys); err != nil {
		return WithHint("pass --dir DIR --identity KEYFILE, where DIR has your new escrow file. If the file or "+
			"its key is lost, make another escrow (docs/tasks/escrow.md). "+hints.For(cause.DKEKMayBeStolen, d.KCV), err)
	}
	return nil
}
