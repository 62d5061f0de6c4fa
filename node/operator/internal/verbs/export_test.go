package verbs

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// OpenExportAnswered opens the export of a key at a node that gives this answer.
func (v *Verbs) OpenExportAnswered(ctx context.Context, key string, answer api.Ceremony) error {
	_, err := v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		send := func(context.Context) (api.Ceremony, error) { return answer, nil }
		check := func(o *fsm.CeremonyRequest) error { return verify.KeyExport(o, key, o.Export.To.String()) }
		return intent{kind: fsm.CeremonyKeyExport, send: send, check: check}, nil
	})
	return err
}
