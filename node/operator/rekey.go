package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// OpenRekey opens the deal or the rewrap of a rekey, and approves it. A deal must keep the holders and the
// threshold of now. A rewrap must name its hosts.
func (op *Operator) OpenRekey(ctx context.Context, q api.RekeyRequest, now api.DKEK) (api.Ceremony, error) {
	return op.open(ctx, func(fsm.OperatorSet) (intent, error) {
		send := sending(op.client.DKEKRekey, q)
		if q.Step == api.RekeyRewrap {
			names := []string{q.Writer}
			if q.Checker != "" {
				names = append(names, q.Checker)
			}
			hosts, _, err := op.members(names)
			check := func(o *fsm.Open) error { return checkRecipients(o, hosts...) }
			return intent{kind: fsm.CeremonyRewrap, terms: q.CeremonyTerms, send: send, check: check}, err
		}
		want := sharing{holders: []api.Endpoint{}, threshold: now.Threshold, change: dkekChange{replaces: true}}
		for _, h := range now.Holders {
			want.holders = append(want.holders, api.Endpoint{ID: h.Node, Name: h.Name})
		}
		check := func(o *fsm.Open) error { return op.checkSharing(o, want) }
		return intent{kind: fsm.CeremonyReshare, terms: q.CeremonyTerms, send: send, check: check}, nil
	})
}
