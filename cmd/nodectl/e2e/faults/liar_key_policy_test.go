//go:build faults

package faults

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// ownKey tries to make the liar the client of a key, with approvals that the operators gave for another change of it.
func (l *liar) ownKey() {
	key, _ := l.genuine.Key("named")
	o, row := l.open(func(o *fsm.CeremonyRequest) {
		o.Kind, o.Source, o.Recipients = fsm.CeremonyKeyPolicy, fsm.SharingRef{}, nil
		o.KeyPolicy = &fsm.KeyPolicyChange{Key: key.ID, Name: key.Name, Before: key.Policy, After: fsm.KeyPolicy{Copies: 2, Clients: key.Policy.Clients}}
	})
	o.KeyPolicy.After.Clients = []dkek.Fingerprint{l.Fingerprint()}
	l.fill(row, o)
	l.append(
		l.encode(l.Key, l.ID, &fsm.CeremonyOpen{Open: row.Open, Signature: row.Signature}),
		l.encode(l.alice, l.ID, &fsm.CeremonyApprove{Ceremony: row.ID, Approval: row.Approvals[0]}),
		l.encode(l.bob, l.ID, &fsm.CeremonyApprove{Ceremony: row.ID, Approval: row.Approvals[1]}),
		l.encode(l.alice, l.ID, &fsm.KeyLabels{Name: key.Name, Labels: []fsm.Label{{Key: "applied"}}}),
	)
	for _, n := range l.honest {
		var shown api.Key
		l.p.Eventually(n.Name+" has applied the entries", func(ctx context.Context) error {
			if _, err := l.p.Client(n).Do(ctx, api.KeyShow, api.KeyQuery{Key: key.Name}, &shown); err != nil || len(shown.Labels) == 0 {
				return cmp.Or(err, errors.New("not yet"))
			}
			_, err := l.p.Client(n).Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: row.ID.String()}, new(api.Ceremony))
			return err
		})
		if !slices.Equal(shown.Clients, []string{key.Policy.Clients[0].String()}) {
			l.T.Errorf("at %s the key names %v", n.Name, shown.Clients)
		}
	}
}
