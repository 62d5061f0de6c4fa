package operator_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestAReplacementResumesAfterTheDeviceIsFilled(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, then := range []string{"removed", "blank again", "holder again"} {
		t.Run(then, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, c := t.Context(), nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 1})
				old, other, spare := c.Members[2], c.Members[1], c.Add()
				op, terms := operator.New(c.OperatorConfig(0)), api.CeremonyTerms{Reason: "dead"}
				request := api.ReplaceRequest{Node: spare.Name, Replaces: old.Name, CeremonyTerms: terms}
				first, err := op.ReplaceDevice(ctx, request)
				must(t, err)
				_, err = op.WaitFor(ctx, first, api.CeremonyDone)
				must(t, err)
				config := c.OperatorConfig(0)
				config.Signer = unpluggedKey{config.Signer}
				again, err := operator.New(config).ReplaceDevice(ctx, request)
				if err != nil || again.ID != first.ID {
					t.Fatalf("repeated %s as %q: %v", first.ID, again.ID, err)
				}
				_, err = op.Wait(ctx, again)
				must(t, err)

				refused := func(who *operator.Operator, node, replaces, want string) {
					t.Helper()
					request.Node, request.Replaces = node, replaces
					if _, err := who.ReplaceDevice(ctx, request); err == nil || !strings.Contains(err.Error()+operator.Hint(err), want) {
						t.Errorf("%s replaces %s: %v, want an error with %q", node, replaces, err, want)
					}
				}
				switch then {
				case "removed":
					refused(operator.New(c.OperatorConfig(1)), spare.Name, old.Name, "node that holds a DKEK share")
					refused(op, other.Name, old.Name, "node that holds a DKEK share")
					refused(op, spare.Name, other.Name, "dealt without "+old.Name) // it would get a share again
					must(t, replaceNode(ctx, op, old.Name, spare.Name, spare.Fingerprint().String()))
					refused(op, spare.Name, other.Name, "wipe")
				case "blank again":
					spare.Close()
					spare.NewDevice()
					spare.Start()
					time.Sleep(10 * time.Second)
					refused(op, spare.Name, old.Name, "node that holds a DKEK share")
				case "holder again":
					holders := []string{c.Members[0].Name, old.Name, other.Name, spare.Name}
					reshare, err := op.Reshare(ctx, api.ReshareRequest{Holders: holders})
					must(t, err)
					_, err = op.Wait(ctx, reshare)
					must(t, err)
					refused(op, spare.Name, old.Name, "still holds a DKEK share")
				}
			})
		})
	}
}

func TestARequestWithoutEffectAnnouncesNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _ := withReleaseKey(t)
		holder, shareless := c.Leader(), c.Add()
		ctx, config := t.Context(), c.OperatorConfig(0)
		config.Notify = func(e operator.Event) {
			if strings.Contains(e.Text, "policy after this change") || strings.Contains(e.Text, "new approval rule") ||
				strings.Contains(e.Text, "wipe or destroy") {
				t.Error(e.Text)
			}
		}
		op := operator.New(config)
		_, err := op.ReplaceDevice(ctx, api.ReplaceRequest{Node: holder.Name, Replaces: shareless.Name})
		if err == nil {
			t.Error("a member without a share was replaced")
		}
		_, policy := op.Govern(ctx, api.GovernRequest{IfChanged: true})
		_, rule := op.SetKeyRule(ctx, api.KeyRuleRequest{Key: "release", Approvals: 1, IfChanged: true})
		if !errors.Is(policy, operator.ErrUnchanged) || !errors.Is(rule, operator.ErrUnchanged) {
			t.Errorf("the same policy: %v; the same rule: %v", policy, rule)
		}
	})
}
