package verbs

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// OpenKeyExportForTest opens the export of a key at a node that returns this response.
func OpenKeyExportForTest(ctx context.Context, v *Verbs, key string, response api.Ceremony) error {
	_, err := v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		send := func(context.Context) (api.Ceremony, error) { return response, nil }
		check := func(o *fsm.CeremonyRequest) error { return verify.KeyExport(o, key, o.Export.To.String()) }
		return intent{kind: fsm.CeremonyKeyExport, send: send, check: check}, nil
	})
	return err
}
