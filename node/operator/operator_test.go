package operator_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestTwoOperatorsReplaceADeadNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		alice, bob := operator.New(c.OperatorConfig(0)), operator.New(c.OperatorConfig(1))
		dead := c.Follower()
		spare := c.Add()
		dead.Crash()
		request := api.ReplaceRequest{Node: spare.Name, Replaces: dead.Name}
		request.Reason = "host destroyed"
		_, err := alice.ReplaceDevice(ctx, request)
		if !errors.Is(err, operator.ErrNotConfirmed) || !strings.Contains(operator.Hint(err), "AcceptMembers") {
			t.Fatalf("opened for a member that was not accepted: %v", err)
		}
		must(t, alice.AcceptMembers(ctx, spare.Fingerprint().String()))
		opened, err := alice.ReplaceDevice(ctx, request)
		must(t, err)

		r, err := bob.Review(ctx, opened.ID[:8])
		must(t, err)
		if r.Refusal != nil || r.Terms.Kind != fsm.CeremonyProvision || r.Recipients[0].Name != spare.Name ||
			len(r.Holders) != 3 || !slices.Equal(r.NewMembers, r.Recipients) {
			t.Fatalf("%+v", r)
		}
		clear(r.Ceremony.Open) // no exported field counts
		r.NewMembers = nil
		if _, err := bob.Approve(ctx, r); !errors.Is(err, operator.ErrNotConfirmed) {
			t.Fatalf("approved for a member that was not accepted: %v", err)
		}
		must(t, bob.AcceptMembers(ctx, spare.Fingerprint().String()))
		_, err = bob.Approve(ctx, r)
		must(t, err)
		_, err = alice.Wait(ctx, opened)
		must(t, err)

		// Pins in memory lose a member only on request, like those in a file.
		_, err = alice.Client().MemberRemove(ctx, api.MemberRemoveRequest{Node: dead.Name})
		must(t, err)
		time.Sleep(time.Second)
		_, err = bob.Reshare(ctx, api.ReshareRequest{})
		if !errors.Is(err, operator.ErrMemberGone) || operator.Hint(err) == "" {
			t.Fatalf("after a removal: %v", err)
		}
		if dropped, err := bob.RefreshMembers(ctx); err != nil || len(dropped) != 1 {
			t.Fatalf("dropped %v: %v", dropped, err)
		}
		_, err = bob.Reshare(ctx, api.ReshareRequest{})
		must(t, err)
	})
}
