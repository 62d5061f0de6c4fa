package operator_test

import (
	"context"
	"crypto"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// opening is a call of a method that opens a ceremony.
type opening func(*operator.Operator) (api.Ceremony, error)

func asking[R any](method func(*operator.Operator, context.Context, R) (api.Ceremony, error), request R) opening {
	return func(op *operator.Operator) (api.Ceremony, error) { return method(op, context.Background(), request) }
}

type unpluggedKey struct{ crypto.Signer }

func (unpluggedKey) Sign(io.Reader, []byte, crypto.SignerOpts) ([]byte, error) {
	return nil, errors.New("unplugged")
}

func TestARepeatedRequestAttaches(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		alice, bob := operator.New(c.OperatorConfig(0)), operator.New(c.OperatorConfig(1))
		config := c.OperatorConfig(0)
		config.Signer = unpluggedKey{config.Signer}
		cannotSign := operator.New(config)
		_, err := alice.Client().KeyCreate(ctx, api.KeyCreateRequest{Name: "k", Type: "aes-256"})
		must(t, err)
		type op = operator.Operator
		second := c.Members[1].Name
		c.Members[2].Close()
		c.Members[2].NewDevice()
		c.Members[2].Start()
		time.Sleep(10 * time.Second)
		drill := func(q api.DrillRequest) opening { return asking((*op).Drill, q) }
		reshare := func(threshold int, seconds int64) opening {
			terms := api.CeremonyTerms{ExpiresSeconds: seconds}
			return asking((*op).Reshare, api.ReshareRequest{Threshold: threshold, CeremonyTerms: terms})
		}
		replace := func(reason string) opening {
			terms := api.CeremonyTerms{Reason: reason}
			return asking((*op).ReplaceDevice, api.ReplaceRequest{Node: c.Members[2].Name, CeremonyTerms: terms})
		}
		withOutage := asking((*op).ReplaceDevice, api.ReplaceRequest{Node: c.Members[2].Name, AcceptOutage: true})
		a, _ := testage.GenerateIdentity()
		b, _ := testage.GenerateIdentity()
		escrow := func(node string, collect bool) opening {
			return asking((*op).Escrow, api.EscrowRequest{Threshold: 2, People: []api.EscrowPerson{
				{Name: "a", Recipient: a.Recipient().String(), Node: node},
				{Name: "b", Recipient: b.Recipient().String()},
			}, AllowCollection: collect})
		}
		imports := func(usage ...api.Verb) opening {
			keys := []api.ImportedKey{{Version: 1, Source: strings.Repeat("01", 32)}}
			request := api.PrivateImportRequest{Name: "i", Type: "aes-256", Keys: keys, Usage: usage}
			return asking(operator.OpenKeyImport, request)
		}
		export := asking((*op).ExportKey, api.KeyExportRequest{Key: "k"})
		govern := func(set uint64) opening { return asking((*op).Govern, api.GovernRequest{Number: set, Approvals: 1}) }
		rule := func(n int) opening { return asking((*op).SetKeyRule, api.KeyRuleRequest{Key: "k", Approvals: n}) }
		copies := func(n int) opening { return asking((*op).SetKeyPolicy, api.KeySetRequest{Key: "k", Copies: &n}) }
		for _, row := range []struct {
			name        string
			same, other opening
			refusal     string // of other; none if both can be open
		}{
			{"threshold", reshare(3, 0), reshare(0, 0), "the threshold is 3, but 2 was expected"},
			{"longer", reshare(0, 0), reshare(0, 600), "is valid for 1 hour"},
			{"shorter", reshare(0, 0), reshare(0, 7200), "is valid for 1 hour"},
			{"operator", reshare(0, 86400), func(*op) (api.Ceremony, error) { return reshare(0, 86400)(bob) }, "else"},
			{"sample", drill(api.DrillRequest{Sample: 3}), drill(api.DrillRequest{}), "the sample is 3, but 10 was expected"},
			{"node", drill(api.DrillRequest{Node: second}), drill(api.DrillRequest{}), ""},
			{"reason", replace("broken"), replace("lost"), `the reason "broken"`},
			{"outage", withOutage, replace(""), "outage is true, but false"},
			{"writer", escrow(second, false), escrow("", false), "your request: the node is"},
			{"collection", escrow(second, true), escrow(second, false), "collect files is true, but false"},
			{"set", govern(0), govern(7), "not based on the current version"},
			{"rule", rule(1), rule(2), ""},
			{"copies", copies(2), copies(3), ""},
			{"usage", imports(api.VerbDecrypt), imports(), ""},
			{"default usage", imports(), imports(api.VerbDecrypt), ""},
			{"version", export, func(*op) (api.Ceremony, error) {
				_, err := alice.Client().KeyRotate(ctx, api.KeyRequest{Key: "k"})
				must(t, err)
				return export(alice)
			}, ""},
		} {
			first, err := row.same(cannotSign)
			if first.ID == "" {
				t.Fatalf("%s: %v", row.name, err)
			}
			for _, who := range []*op{alice, cannotSign} { // only the first repeat signs
				time.Sleep(time.Second)
				again, err := row.same(who)
				if err != nil || again.ID != first.ID || len(again.Approvals) != min(first.Needed, 1) {
					t.Errorf("%s: repeated %s as %s, %v: %v", row.name, first.ID, again.ID, again.Approvals, err)
				}
			}
			other, err := row.other(alice)
			if other.ID == first.ID || (err == nil) != (row.refusal == "") ||
				err != nil && !strings.Contains(err.Error(), row.refusal) {
				t.Errorf("%s: another request than %s got %q: %v", row.name, first.ID, other.ID, err)
			}
			after, err := alice.Client().CeremonyShow(ctx, api.CeremonyQuery{ID: first.ID})
			if err != nil || after.State != first.State {
				t.Errorf("%s: it is %s: %v", row.name, after.State, err)
			}
			for _, id := range []string{first.ID, other.ID} {
				if id != "" {
					r, err := alice.Review(ctx, id)
					must(t, err)
					_, err = alice.Deny(ctx, r, "")
					must(t, err)
				}
			}
		}

		files := asking((*op).ExportDKEK, api.ExportDKEKRequest{CeremonyTerms: api.CeremonyTerms{ExpiresSeconds: 60}})
		first, err := files(alice)
		must(t, err)
		r, err := bob.Review(ctx, first.ID)
		must(t, err)
		_, err = bob.Approve(ctx, r)
		must(t, err)
		if again, err := files(cannotSign); err != nil || again.ID != first.ID || again.State != api.CeremonyApproved {
			t.Errorf("once approved: %s is %s: %v", again.ID, again.State, err)
		}
		time.Sleep(time.Until(first.ExpiresAt) + time.Millisecond)
		if again, _ := files(alice); again.ID == first.ID {
			t.Error("attached to an expired ceremony")
		}
	})
}

func TestIfChangedOpensOnlyChanges(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 1, Approvals: 1})
		alice := operator.New(c.OperatorConfig(0))
		policy, err := alice.Client().PolicyShow(t.Context())
		must(t, err)
		policy.StaleForSeconds = 0
		bob := []api.OperatorKey{{Name: "bob", Public: nodetest.NewOperator("bob").Public().Public}}
		for i, open := range []func(api.CeremonyTerms) (api.Ceremony, error){
			func(terms api.CeremonyTerms) (api.Ceremony, error) {
				return alice.Govern(t.Context(), api.GovernRequest{Add: bob, IfChanged: true, CeremonyTerms: terms})
			},
			func(terms api.CeremonyTerms) (api.Ceremony, error) {
				request := api.GovernRequest{Policy: &policy, IfChanged: true, CeremonyTerms: terms}
				return alice.Govern(t.Context(), request)
			},
			func(terms api.CeremonyTerms) (api.Ceremony, error) {
				request := api.KeyRuleRequest{Key: "k", Approvals: 1, IfChanged: true, CeremonyTerms: terms}
				return alice.SetKeyRule(t.Context(), request)
			},
		} {
			_, err := open(api.CeremonyTerms{ExpiresSeconds: 1})
			if !errors.Is(err, &api.Error{Code: api.CodeBadRequest}) {
				t.Errorf("%d: a refused change: %v", i, err)
			}
			_, err = open(api.CeremonyTerms{})
			must(t, err)
			if _, err := open(api.CeremonyTerms{}); !errors.Is(err, operator.ErrUnchanged) {
				t.Errorf("%d: repeated: %v", i, err)
			}
		}
	})
}

func TestRemovingTheRuleOfAnUnknownKeyFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, op := t.Context(), operator.New(nodetest.Start(t, 1).OperatorConfig(0))
		remove := api.KeyRuleRequest{Key: "k", IfChanged: true}
		_, direct := op.Client().KeyRuleSet(ctx, remove)
		_, err := op.SetKeyRule(ctx, remove)
		if notFound := (&api.Error{Code: api.CodeNotFound}); !errors.Is(direct, notFound) || !errors.Is(err, notFound) {
			t.Errorf("the node: %v; the operator: %v", direct, err)
		}
		_, err = op.Client().KeyCreate(ctx, api.KeyCreateRequest{Name: "k", Type: "aes-256"})
		must(t, err)
		if _, err := op.SetKeyRule(ctx, remove); !errors.Is(err, operator.ErrUnchanged) {
			t.Errorf("a key without a rule: %v", err)
		}
	})
}

func TestNothingAttachesWithoutAMajority(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		op := operator.New(c.OperatorConfig(0))
		_, err := op.Govern(t.Context(), api.GovernRequest{Approvals: 1})
		must(t, err)
		_, err = op.Reshare(t.Context(), api.ReshareRequest{})
		must(t, err)
		c.CrashAll(c.Members[1:]...)
		time.Sleep(10 * time.Second)
		if _, err = op.Govern(t.Context(), api.GovernRequest{Approvals: 1}); !errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) {
			t.Errorf("the others may have changed the policy: %v", err)
		}
		_, err = op.Reshare(t.Context(), api.ReshareRequest{}) // unlike Govern, it has no other cause to ask a majority
		if !errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) {
			t.Errorf("the others may have ended the ceremony: %v", err)
		}
	})
}

// An export stays open after a rekey has replaced the wrapped key that it names.
func TestAnExportFromBeforeARekeyIsNotRepeated(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		export := asking((*operator.Operator).ExportKey, api.KeyExportRequest{Key: "k@1"})
		before, err := export(r.as(0))
		must(t, err)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
		after, err := export(r.as(0))
		must(t, err)
		if again, err := export(r.as(0)); err != nil || after.ID == before.ID || again.ID != after.ID {
			t.Errorf("%s, after the rekey %s, then %s: %v", before.ID, after.ID, again.ID, err)
		}
	})
}
