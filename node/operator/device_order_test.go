package operator_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestWipeAndRetireAskFirst(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{})
		config, name := c.OperatorConfig(0), c.Leader().Name
		answer := errors.New("declined")
		config.Confirm = func(context.Context, operator.Question) error { return answer }
		op := operator.New(config)
		status, err := op.Client().DKEKStatus(ctx)
		must(t, err)
		lost := api.RetireRequest{Serial: "DENK01", Lost: true, Reason: "stolen", KCV: status.KCV}
		if _, _, err := op.RetireDevice(ctx, lost); !errors.Is(err, answer) {
			t.Errorf("a declined retire: %v", err)
		}
		if _, _, err := op.WipeDevice(ctx, name); !errors.Is(err, answer) {
			t.Errorf("a declined wipe: %v", err)
		}

		answer = nil
		_, _, err = op.RetireDevice(ctx, lost)
		must(t, err)
		lost.Serial, lost.KCV = "DENK02", "0123456789abcdef"
		if _, _, err := op.RetireDevice(ctx, lost); err == nil {
			t.Error("retired with a mistyped check value")
		}
		_, _, err = op.WipeDevice(ctx, name)
		must(t, err)
	})
}
