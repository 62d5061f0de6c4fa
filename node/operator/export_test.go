package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// OpenExportAnswered opens the export of a key at a node that gives this answer.
func (op *Operator) OpenExportAnswered(ctx context.Context, key string, answer api.Ceremony) error {
	_, err := op.open(ctx, func(fsm.OperatorSet) (intent, error) {
		send := func(context.Context) (api.Ceremony, error) { return answer, nil }
		check := func(o *fsm.Open) error { return checkExport(o, key, o.Export.To.String()) }
		return intent{kind: fsm.CeremonyKeyExport, send: send, check: check}, nil
	})
	return err
}

var OpenKeyImport = (*Operator).openKeyImport

// ReviewAnswer lets a test choose the node's answer to [Operator.Review].
var ReviewAnswer = (*Operator).reviewAnswer
